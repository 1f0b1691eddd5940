"""Buffers are sent exactly, and each array keeps its name, order, shape and dtype."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedMedian, Result

from fl_lowrank.strategies import Compressed
from tests.support.small_runs import (
    NUM_NODES,
    Arrays,
    app_of,
    num_examples,
    train,
)

COARSE = "*: topk(k=1)"  # drops nearly all of each array that it compresses

INITIAL: dict[str, np.ndarray] = {
    "half": np.linspace(0, 1, 50, dtype=np.float16),
    "single": np.linspace(-1, 1, 60, dtype=np.float32).reshape(3, 20),
    "double": np.linspace(2, 3, 40, dtype=np.float64),
    "scalar": np.array(0.5, np.float32),
    "empty": np.zeros((0, 4), np.float32),
    "bn.running_mean": np.zeros(7, np.float32),
    "bn.running_var": np.ones(7, np.float64),
    "bn.num_batches_tracked": np.array(0),
    "counts": np.arange(5, dtype=np.int32),
    "flags": np.array([True, False]),
    "head.weight": np.linspace(0, 1, 30, dtype=np.float32),
}
MODEL = ArrayRecord({name: Array(value) for name, value in INITIAL.items()})


def train_array(name: str, received: np.ndarray, partition: int) -> np.ndarray:
    """Return a node's trained version of an array, in the same dtype."""
    rng = np.random.default_rng((partition, len(name)))
    if received.dtype == bool:
        return received
    if INITIAL[name].dtype.kind == "i":
        return np.asarray(received + np.asarray(partition + 1, received.dtype))
    moved = received + 0.1 * rng.random(received.shape)
    return np.asarray(moved, received.dtype)


def app() -> ClientApp:
    def step(arrays: Arrays, partition: int) -> Arrays:
        return {name: train_array(name, x, partition) for name, x in arrays.items()}

    return app_of(step, n=num_examples)


def mean_of(name: str) -> np.ndarray:
    trained = [train_array(name, INITIAL[name], i) for i in range(NUM_NODES)]
    weights = [num_examples(i) for i in range(NUM_NODES)]
    return np.average(np.asarray(trained, np.float64), axis=0, weights=weights)


def run(strategy: Compressed, num_rounds: int = 1) -> Result:
    return train(strategy, app(), arrays=MODEL, num_rounds=num_rounds)


@pytest.mark.parametrize("feedback", ["plain", "ef", "ef21"])
@pytest.mark.parametrize("uplink", ["identity()", COARSE, "powersgd(rank=1)"])
def test_only_changed_integers_get_another_dtype(uplink: str, feedback: str) -> None:
    result = run(Compressed(FedAvg(), uplink, feedback, seed=0), num_rounds=3)
    assert list(result.arrays) == list(INITIAL)
    for name, array in result.arrays.items():
        value = array.numpy()
        dtype = np.float64 if INITIAL[name].dtype.kind == "i" else INITIAL[name].dtype
        assert (value.dtype, value.shape) == (dtype, INITIAL[name].shape)


def test_identity_uplink_returns_the_mean_of_every_array() -> None:
    result = run(Compressed(FedAvg(), "identity()", seed=0))
    for name, before in INITIAL.items():
        value = result.arrays[name].numpy()
        # Allow for rounding to the array's dtype, and for updates being sent in
        # float32.
        precision = 1e-7 if before.dtype == np.float64 else np.finfo(np.float32).eps
        if before.dtype == np.float16:
            precision = np.finfo(np.float16).eps
        expected = mean_of(name)
        if before.dtype.kind in "ib":
            np.testing.assert_array_equal(value, expected.astype(before.dtype))
        else:
            np.testing.assert_allclose(value, expected, rtol=precision, atol=1e-7)


@pytest.mark.parametrize("feedback", ["plain", "ef", "ef21"])
def test_statistics_and_integers_are_exact_whatever_the_compressor(
    feedback: str,
) -> None:
    result = run(Compressed(FedAvg(), COARSE, feedback, seed=0))
    exact = {n for n in INITIAL if n.startswith("bn.") or n in ("counts", "flags")}
    for name in exact:
        expected = mean_of(name).astype(INITIAL[name].dtype)
        np.testing.assert_array_equal(result.arrays[name].numpy(), expected)
    lossy = np.abs(result.arrays["single"].numpy() - mean_of("single")) > 1e-3
    assert lossy.mean() > 0.5


def test_nonlinear_strategies_receive_complete_models() -> None:
    seen: list[dict[str, np.dtype]] = []

    class Recording(FedMedian):
        def aggregate_train(self, server_round: int, replies: list[Message]) -> object:
            for reply in replies:
                assert list(reply.content["arrays"]) == list(INITIAL)
                dtypes = {
                    k: a.numpy().dtype for k, a in reply.content["arrays"].items()
                }
                seen.append(dtypes)
            return super().aggregate_train(server_round, replies)

    result = run(Compressed(Recording(), "identity()", "plain", seed=0))
    assert seen == [{k: v.dtype for k, v in INITIAL.items()}] * NUM_NODES
    for name in ("single", "double", "bn.running_var"):
        trained = [train_array(name, INITIAL[name], i) for i in range(NUM_NODES)]
        expected = np.median(trained, axis=0)
        np.testing.assert_allclose(result.arrays[name].numpy(), expected, atol=1e-6)


def test_a_model_of_only_exact_arrays_trains() -> None:
    names = ("bn.running_mean", "counts")
    arrays = ArrayRecord({name: MODEL[name] for name in names})
    result = train(
        Compressed(FedAvg(), COARSE, seed=0), app(), arrays=arrays, num_rounds=2
    )
    assert list(result.arrays) == list(names)
    assert result.arrays["counts"].numpy().max() > INITIAL["counts"].max()
