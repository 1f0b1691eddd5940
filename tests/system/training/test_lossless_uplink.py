"""With ``identity()``, long runs deviate from plain Flower only by rounding.

The difference is Flower's own rounding: Flower averages in float32, in the order of the
replies, while `Compressed` sums in float64 and rounds once. FedAdam amplifies the
difference, since it divides small updates by a small number. The last test isolates
this effect.
"""

from collections.abc import Callable
from functools import cache

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg, Result, Strategy, fedavg

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.batchnorm import batchnorm_app, batchnorm_arrays, trained
from tests.support.small_runs import distance, train

NUM_ROUNDS = 10
NUM_NODES = 4
TOLERANCE = 1e-6

STRATEGIES: dict[str, Callable[[], Strategy]] = {
    "FedAvg": FedAvg,
    "FedAdam": lambda: FedAdam(eta=0.01),
}


def run(strategy: Strategy, seed: int = 0) -> Result:
    grid = LoopbackGrid(batchnorm_app(), NUM_NODES, seed=seed)
    arrays = batchnorm_arrays()
    return train(strategy, grid=grid, arrays=arrays, num_rounds=NUM_ROUNDS)


@cache
def run_plain(name: str) -> Result:
    return run(STRATEGIES[name]())


@pytest.mark.parametrize("feedback", ["plain", "ef", "ef21"])
@pytest.mark.parametrize("name", STRATEGIES)
def test_ten_rounds_deviate_by_at_most_a_millionth(name: str, feedback: str) -> None:
    plain = run_plain(name)
    compressed = run(Compressed(STRATEGIES[name](), "identity()", feedback, seed=0))

    losses = [m["loss"] for m in plain.train_metrics_clientapp.values()]
    assert losses[-1] < 0.8 * losses[0]  # it has learnt something
    assert distance(batchnorm_arrays(), plain.arrays) > 0.05
    assert 0.0 < distance(trained(plain), trained(compressed)) <= TOLERANCE
    for name_, array in batchnorm_arrays().items():
        dtype = "float64" if array.dtype == "int64" else array.dtype  # a mean of counts
        assert compressed.arrays[name_].dtype == dtype
        assert compressed.arrays[name_].shape == array.shape


def mean_in_float64(records: list[RecordDict], weight_key: str) -> ArrayRecord:
    """Average like Flower, but in float64."""
    weights = [float(r["metrics"][weight_key]) for r in records]
    first = records[0]["arrays"]
    means = {
        name: np.average([r["arrays"][name].numpy() for r in records], 0, weights)
        for name in first
    }
    return ArrayRecord(
        {
            name: Array(np.asarray(mean, np.float64 if "num" in name else np.float32))
            for name, mean in means.items()
        }
    )


class ExactFedAdam(FedAdam):
    """FedAdam with its default learning rate of 0.1, on averages taken in float64."""

    def aggregate_train(self, *args: object) -> object:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fedavg, "aggregate_arrayrecords", mean_in_float64)
            arrays, metrics = super().aggregate_train(*args)
        assert arrays is not None
        rounded = {
            k: v if "num" in k else Array(v.numpy().astype(np.float32))
            for k, v in arrays.items()
        }
        return ArrayRecord(rounded), metrics


def test_deviation_at_a_large_server_learning_rate_is_flowers_rounding() -> None:
    exact = run(ExactFedAdam())
    compressed = run(Compressed(FedAdam(), uplink="identity()", seed=0))
    plain, other_order = run(FedAdam()), run(FedAdam(), seed=7)

    assert distance(trained(exact), trained(compressed)) <= 0.5 * TOLERANCE
    # Plain FedAdam differs that much from itself when replies come in another order.
    noise = distance(trained(plain), trained(other_order))
    assert noise > distance(trained(exact), trained(compressed))
    assert distance(trained(plain), trained(compressed)) <= 2.0 * noise
