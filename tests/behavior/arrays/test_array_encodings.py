"""Moments, the downlink and checkpoints work with a custom ``start`` and on a grid."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result

from fl_lowrank.strategies import Compressed, CompressedGrid, Moments
from fl_lowrank.strategies.ledger import Ledger
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import moments_runs as moments_federation
from tests.support.small_runs import (
    LR,
    NUM_NODES,
    OwnLoop,
    distance,
    initial_arrays,
    quadratic_app,
)

Runner = Callable[..., tuple[Result, Ledger]]
TOPK = "*: topk(fraction=0.3)"


def make_strategy_runner(inner: type[FedAvg]) -> Runner:
    def run(
        grid: Grid, arrays: ArrayRecord, uplink: str, options: Any, **settings: Any
    ) -> tuple[Result, Ledger]:
        strategy = Compressed(inner(fraction_evaluate=0.0), uplink, seed=0, **settings)
        return strategy.start(grid, arrays, **options), strategy.ledger

    return run


def run_on_grid(
    grid: Grid, arrays: ArrayRecord, uplink: str, options: Any, **settings: Any
) -> tuple[Result, Ledger]:
    resume = options.pop("resume", None)
    compressed = CompressedGrid(grid, uplink, resume=resume, **settings)
    strategy = FedAvg(fraction_evaluate=0.0)
    result = strategy.start(compressed, compressed.last_model or arrays, **options)
    compressed.save(result.arrays)
    return result, compressed.ledger


RUNNERS: dict[str, Runner] = {
    "own start": make_strategy_runner(OwnLoop),
    "grid": run_on_grid,
}


@pytest.mark.parametrize("runner", RUNNERS.values(), ids=RUNNERS)
def test_moments_and_downlink_match_a_built_in_strategy(runner: Runner) -> None:
    """With a lossless uplink, the model is the same and the downlink is compressed."""
    found = []
    for run in (make_strategy_runner(FedAvg), runner):
        result, ledger = run(
            LoopbackGrid(moments_federation.app(), NUM_NODES),
            ArrayRecord(moments_federation.make_model().state_dict()),
            moments_federation.EXACT,
            {"num_rounds": 3, "train_config": ConfigRecord({"lr": 0.01})},
            moments=Moments(**moments_federation.IDENTITY),
            downlink="*: f16()",
        )
        found.append((result.arrays, ledger.rounds()[-1]))
    (expected, last), (arrays, row) = found
    assert distance(arrays, expected) < 1e-4
    for key in ("bytes_down_moments", "bytes_up_moments"):
        assert row[key] == pytest.approx(last[key], rel=0.01)
    models = row["bytes_down"] - row["bytes_down_moments"]
    assert models < 0.7 * (row["bytes_down_dense"] - row["bytes_down_dense_moments"])


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
@pytest.mark.parametrize("runner", RUNNERS.values(), ids=RUNNERS)
def test_a_restart_keeps_feedback_state_and_ledger(
    runner: Runner, feedback: str, tmp_path: Path
) -> None:
    """The ledger keeps counting, although the custom loop restarts at round 1."""
    config = {"train_config": ConfigRecord({"lr": LR})}
    settings = {"feedback": feedback, "memory_dir": tmp_path / "vectors"}
    settings["downlink"] = "*: topk(fraction=0.5)"
    if runner is not run_on_grid:
        settings["memory"] = "per-node"
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    uninterrupted, _ = runner(
        grid, initial_arrays(), TOPK, config | {"num_rounds": 6}, **settings
    )
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    settings["checkpoint"] = path = tmp_path / "checkpoint"
    runner(grid, initial_arrays(), TOPK, config | {"num_rounds": 3}, **settings)
    resume_options = config | {"num_rounds": 3, "resume": path}
    result, ledger = runner(grid, initial_arrays(), TOPK, resume_options, **settings)
    # The restart adds one compressed downlink delta, so the models differ slightly.
    assert distance(result.arrays, uninterrupted.arrays) < 0.05
    assert [row["round"] for row in ledger.rounds()] == [1, 2, 3, 4, 5, 6]
