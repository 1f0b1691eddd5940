"""The bytes of both links with FedAdam and its relatives."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvg, FedAvgM, FedYogi

from fl_lowrank.defaults import MOMENTUM_DOWNLINK
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.holders import WAYS, hold
from tests.support.small_runs import NUM_NODES, app_of, record_of, train

START, CHANGE = np.random.default_rng(0).normal(size=(2, 200, 150)).astype("f4")


def build_app(dtype="f4"):
    return app_of(lambda x, _: {"w": x["w"].astype(dtype) + 1e-4 * CHANGE})


def measure_last_round(ledger):
    """Return a client's uplink and downlink bytes, relative to a float32 model."""
    last = ledger.rounds()[-1]
    return [last[key] / NUM_NODES / START.nbytes for key in ("bytes_up", "bytes_down")]


@pytest.mark.parametrize("spec", ["auto", MOMENTUM_DOWNLINK])
@pytest.mark.parametrize("optimizer", [FedAdam, FedAdagrad, FedYogi])
def test_the_downlink_follows_large_server_steps(optimizer, spec):
    inner = optimizer(fraction_evaluate=0.0, eta=0.03, tau=1e-9)
    strategy = Compressed(inner, downlink=spec, seed=0)
    train(strategy, build_app(), arrays=record_of(w=START), num_rounds=4)
    assert measure_last_round(strategy.ledger)[1] < 0.1


@pytest.mark.parametrize(("dtype", "expected"), [("f4", 0.05), ("f8", 0.1)])
def test_a_ratio_refers_to_the_initial_dtypes_also_after_a_resume(
    dtype, expected, tmp_path
):
    spec, path = "waterfill(ratio=0.05)", tmp_path / "run"
    nodes = LoopbackGrid(build_app(dtype), NUM_NODES)
    arrays = record_of(w=START.astype(dtype))
    for resume, num_rounds in (None, 3), (path, 5):
        grid = CompressedGrid(
            nodes, spec, downlink=spec, checkpoint=path, resume=resume
        )
        arrays = FedAdam(fraction_evaluate=0.0).start(grid, arrays, num_rounds).arrays
        assert arrays["w"].dtype == "float64"
        assert measure_last_round(grid.ledger) == pytest.approx([expected] * 2, rel=0.2)


@pytest.mark.parametrize("way", WAYS)
def test_a_held_optimizer_gets_the_settings_of_a_wrapped_one(way):
    def select(strategy):
        return Compressed(strategy)._run_settings.describe_uplink()

    for optimizer in FedAdam(), FedAvgM(server_momentum=0.9):
        assert select(hold(optimizer, way)) == select(optimizer) != select(FedAvg())
    assert select(hold(FedAvg(), way)) == select(FedAvg())
