"""Each client finds the ``waterfill`` step that meets its targets."""

import random
from pathlib import Path

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

import fl_lowrank as fll
from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.rate_control_runs import NUM_NODES, SHAPE, UPLINK, app, inner, run
from tests.support.small_runs import (
    Killed,
    app_of,
    distance,
    killing,
    logged,
    record_of,
    train,
)


def test_a_small_budget_excludes_the_headers() -> None:
    """The headers of a message are more than half of this budget."""
    target = fll.rng.stream(96).normal(1000).numpy()
    app = app_of(lambda x, _: {"w": x["w"] + 0.5 * (target - x["w"])}, n=lambda _: 10)
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), "waterfill(bytes=200)", seed=0)
    first = record_of(w=np.zeros(1000, np.float32))
    found = strategy.start(LoopbackGrid(app, 2), first, num_rounds=12).arrays
    assert np.linalg.norm(found["w"].numpy() - target) < 0.1 * np.linalg.norm(target)


def test_a_budget_with_a_large_error_is_reported_once() -> None:
    with logged() as lines:
        strategy = Compressed(inner(), "waterfill(bytes=200)", seed=0)
        run(strategy, [CompressionMod()], num_rounds=2)
    (line,) = (line for line in lines if " defers " in line)
    assert strategy.ledger.rounds()[0]["nmse"] > 0.4
    assert "waterfill(bytes=200, nmse=0.2) sends more" in line
    with logged() as lines:
        run(Compressed(inner(), seed=0), [CompressionMod()], num_rounds=2)
    assert not any(" defers " in line for line in lines)


def test_a_resumed_run_finds_the_same_steps(tmp_path: Path) -> None:
    def make() -> Compressed:
        return Compressed(inner(), UPLINK, checkpoint=tmp_path / "c", seed=0)

    uninterrupted = run(make(), [CompressionMod()], num_rounds=3)
    grid = LoopbackGrid(app([CompressionMod()]), NUM_NODES)
    with pytest.raises(Killed):
        run(make(), [], grid=grid, num_rounds=3, evaluate_fn=killing(2))
    random.seed(99)  # as in a new process
    resumed = run(make(), [], grid=grid, num_rounds=3, resume=tmp_path / "c")
    assert distance(resumed, uninterrupted) == 0.0


@pytest.mark.parametrize("first", [UPLINK, "topk(fraction=0.02)"])
def test_a_schedule_may_have_other_compressors_too(first: str) -> None:
    then = "topk(fraction=0.02)" if first == UPLINK else UPLINK
    strategy = Compressed(inner(), f"steps({first}, 3, {then})", seed=0)
    run(strategy, [CompressionMod()], num_rounds=5)
    assert [row["num_replies"] for row in strategy.ledger.rounds()] == [6] * 5
    assert not any(row["dropped"] for row in strategy.ledger.rounds())


def test_tensors_of_two_scales_meet_the_size_target_together() -> None:
    """With one payload each, their shared step must not get finer in every round."""
    rng = np.random.default_rng(0)

    def step(arrays: dict[str, np.ndarray], partition: int) -> dict[str, np.ndarray]:
        sizes = {"large": 1.0, "small": 0.01}
        return {n: x + sizes[n] * rng.normal(size=x.shape) for n, x in arrays.items()}

    arrays = record_of(
        **{name: 100 * rng.normal(size=SHAPE) for name in ("large", "small")}
    )
    strategy = Compressed(
        FedAvg(fraction_evaluate=0.0), "waterfill(ratio=0.1, nmse=0.5)", seed=0
    )
    train(strategy, grid=LoopbackGrid(app_of(step), 2), arrays=arrays, num_rounds=10)
    for row in strategy.ledger.rounds()[-3:]:
        assert row["bytes_up"] / row["bytes_up_dense"] == pytest.approx(0.1, rel=0.2)
