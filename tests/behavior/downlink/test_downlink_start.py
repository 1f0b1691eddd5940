"""Compression of the initial model."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.tools.testing import Faults, RandomFaults
from tests.support.downlink_runs import (
    RecordingGrid,
    check_references,
    compress,
    downlink_of,
    inner,
    read_reference,
)
from tests.support.small_runs import NUM_NODES, quadratic_app, train

DOWNLINK = "ecsq(nmse=0.2)"


def model(seed: int = 0) -> ArrayRecord:
    """Return a random matrix of 400 quadratic models."""
    found = np.random.default_rng(seed).normal(size=(400, 30))
    return ArrayRecord({"w": Array(found.astype(np.float32))})


@pytest.mark.parametrize("lost", [0.2, 0.0])
def test_server_and_clients_hold_identical_references(lost: float) -> None:
    """This also holds if clients lose their state and start again."""
    faults = RandomFaults(seed=3, lose_memory=lost)
    grid = RecordingGrid(faults=faults)
    strategy = compress(inner(0.5), DOWNLINK)

    def end_faults(server_round: int, _: object) -> None:
        if server_round == 12:
            assert grid.count_uncompressed() == 0
            if not lost:  # the server cannot know yet of a state that was just lost
                check_references(grid, strategy)
            grid.faults = Faults()
            strategy.inner.fraction_train = 1.0

    train(strategy, grid=grid, arrays=model(), num_rounds=14, evaluate_fn=end_faults)
    check_references(grid, strategy)
    assert sum(len(sent.links) for sent in grid.broadcasts) > NUM_NODES


def test_the_first_broadcast_is_small_and_accurate() -> None:
    arrays = model()
    strategy = compress(FedAvg(fraction_evaluate=0.0), DOWNLINK)
    train(strategy, quadratic_app(), arrays=arrays, num_rounds=1)
    (row,) = strategy.ledger.rounds()
    assert row["bytes_down"] < 0.2 * row["bytes_down_dense"]
    held = read_reference(downlink_of(strategy))
    wanted = arrays["w"].numpy()
    error = np.linalg.norm(held["w"] - wanted)
    assert error < 0.025 * np.linalg.norm(wanted)


def test_a_schedule_that_starts_lossless_sends_the_exact_initial_model() -> None:
    text = "steps(identity(), at=2, then=natural())"
    strategy = compress(FedAvg(fraction_evaluate=0.0), text)
    train(strategy, quadratic_app(), arrays=model(), num_rounds=1)
    held = read_reference(downlink_of(strategy))
    assert np.array_equal(held["w"], model()["w"].numpy())
