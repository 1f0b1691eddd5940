"""The bytes of both links with FedAdam and its relatives."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvg, FedYogi

from fl_lowrank.defaults import MOMENTUM_DOWNLINK
from fl_lowrank.strategies import Compressed
from tests.strategies.federation import NUM_NODES, app_of, record_of, train

START, CHANGE = np.random.default_rng(0).normal(size=(2, 200, 150)).astype("f4")


def measure_last_round(inner, dtype="f4", **settings):
    """Return a client's uplink and downlink bytes, relative to a float32 model."""
    strategy = Compressed(inner, **settings)
    app = app_of(lambda x, _: {"w": x["w"].astype(dtype) + 1e-4 * CHANGE})
    train(strategy, app, arrays=record_of(w=START.astype(dtype)), num_rounds=4)
    last = strategy.ledger.rounds()[-1]
    return [last[key] / NUM_NODES / START.nbytes for key in ("bytes_up", "bytes_down")]


@pytest.mark.parametrize("optimizer", [FedAdam, FedAdagrad, FedYogi])
def test_only_the_default_downlink_follows_large_server_steps(optimizer):
    default, written = (
        measure_last_round(
            optimizer(fraction_evaluate=0.0, eta=0.03, tau=1e-9), downlink=spec
        )[1]
        for spec in ("auto", MOMENTUM_DOWNLINK)
    )
    assert default < 0.1 < written


@pytest.mark.parametrize(
    ("inner", "dtype", "expected"),
    [(FedAvg, "f4", 0.05), (FedAdam, "f4", 0.05), (FedAdam, "f8", 0.1)],
)
def test_a_ratio_refers_to_the_dtypes_of_the_initial_model(inner, dtype, expected):
    spec = "waterfill(ratio=0.05)"
    sizes = measure_last_round(
        inner(fraction_evaluate=0.0), dtype, uplink=spec, downlink=spec
    )
    assert sizes == pytest.approx([expected] * 2, rel=0.2)
