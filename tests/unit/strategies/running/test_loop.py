"""The round loop matches Flower's, can stop early, and saves its progress."""

import random

import pytest
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp.strategy import FedAvg, Result

from fl_lowrank.compat.checkpoints import upgrade_checkpoint
from fl_lowrank.flower.serialization import pack, unpack
from fl_lowrank.strategies.checkpoint.progress import TrainingProgress
from fl_lowrank.strategies.running.loop import RunArguments, ShouldStop, run_rounds
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import NUM_NODES, initial_arrays, quadratic_app


def run(num_rounds: int, should_stop: ShouldStop | None = None) -> tuple[Result, int]:
    """Return the result and the number of checkpoints."""
    saved = 0

    def save() -> None:
        nonlocal saved
        saved += 1

    random.seed(0)  # FedAvg samples with the global generator
    grid = LoopbackGrid(quadratic_app([]), NUM_NODES)
    plan = RunArguments(
        grid, num_rounds, 60.0, ConfigRecord(), ConfigRecord(), None, should_stop
    )
    return run_rounds(FedAvg(), plan, TrainingProgress(initial_arrays()), save), saved


@pytest.mark.parametrize("num_rounds", [0, 3])
def test_results_equal_those_of_flowers_loop(num_rounds: int) -> None:
    random.seed(0)
    grid = LoopbackGrid(quadratic_app([]), NUM_NODES)
    expected = FedAvg().start(grid, initial_arrays(), num_rounds)
    found, saved = run(num_rounds)
    assert saved == num_rounds + 1
    assert found.arrays == expected.arrays
    assert found.train_metrics_clientapp == expected.train_metrics_clientapp
    assert found.evaluate_metrics_clientapp == expected.evaluate_metrics_clientapp


def test_should_stop_ends_the_run() -> None:
    seen = []

    def should_stop(number: int, result: Result) -> bool:
        seen.append(number)
        assert list(result.train_metrics_clientapp) == seen
        assert list(result.evaluate_metrics_clientapp) == seen
        return number == 2

    found, saved = run(5, should_stop)
    assert seen == [1, 2]
    assert saved == 3  # after each round, and at the end
    assert found.arrays == run(2)[0].arrays


def test_metrics_of_all_rounds_survive_a_restart() -> None:
    result = Result()
    for number in (1, 2):
        record = MetricRecord({"loss": 0.1 * number, "counts": [1, number]})
        result.train_metrics_clientapp[number] = record
    progress = TrainingProgress(ArrayRecord(), 1, result)
    progress.state_dict()
    result.evaluate_metrics_serverapp[2] = MetricRecord({"loss": float("inf")})
    again = TrainingProgress.from_state_dict(
        unpack(b"".join(pack(progress.state_dict())))
    )
    for table in ("train_metrics_clientapp", "evaluate_metrics_serverapp"):
        assert getattr(again.result, table) == getattr(result, table)


def test_metrics_in_checkpoints_of_earlier_releases_are_read() -> None:
    rows = [[3, MetricRecord({"loss": 0.5})]]
    plain = {"arrays": ArrayRecord(), "round": 3, "aggregated": False}
    state = upgrade_checkpoint({"progress": plain | {"metrics": [rows, [], []]}})
    progress = TrainingProgress.from_state_dict(state["progress"])
    assert progress.result.train_metrics_clientapp == dict(rows)
