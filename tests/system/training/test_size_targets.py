"""Over many rounds, messages meet their targets of size and error."""

import functools
from itertools import pairwise

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.ledger import Ledger
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.rate_control_runs import (
    NUM_NODES,
    NUM_ROUNDS,
    UPLINK,
    app,
    inner,
    run,
)
from tests.support.small_runs import (
    distance,
)


class Annealed(FedAvg):
    """Decays the learning rate exponentially, and sets it to 0 in round 9."""

    def configure_train(self, server_round, arrays, config, grid):
        config["lr"] = 0.0 if server_round == 9 else 0.4 * 0.87**server_round
        return super().configure_train(server_round, arrays, config, grid)


@functools.cache
def plain(kind: type[FedAvg], num_rounds: int = NUM_ROUNDS) -> ArrayRecord:
    """Train without compression."""
    return run(inner(kind), [], num_rounds=num_rounds)


def fraction_sent(ledger: Ledger) -> float:
    """Return the mean reply size over the model size, without 120 header bytes."""
    rounds = ledger.rounds()
    num_replies = sum(r["num_replies"] for r in rounds)
    sent = sum(r["bytes_up"] for r in rounds) - 120 * num_replies
    return sent / num_replies / (4 * 80 * 251)


def is_steady(ledger: Ledger) -> bool:
    """Return whether the uplink changes by less than 1.5x between rounds.

    Skips the first three rounds, and a round with a learning rate of 0, which sends
    only headers.
    """
    rounds = ledger.rounds()[3:]
    sizes = [r["bytes_up"] for r in rounds if r["bytes_up"] > 200 * r["num_replies"]]
    return all(1 / 1.5 < a / b < 1.5 for a, b in pairwise(sizes))


@pytest.mark.parametrize("kind", [FedAvg, Annealed])
def test_messages_meet_the_size_target_on_average(kind: type[FedAvg]) -> None:
    """The tolerance is about what two or three rounds send."""
    strategy = Compressed(inner(kind), UPLINK, downlink=None, seed=0)
    found = run(strategy, [CompressionMod()], num_rounds=30)
    assert fraction_sent(strategy.ledger) == pytest.approx(0.02, rel=0.15)
    assert is_steady(strategy.ledger)
    assert distance(found, plain(kind, 30)) < 0.1


def test_a_grid_also_meets_the_size_target() -> None:
    grid = LoopbackGrid(app([CompressionMod()]), NUM_NODES)
    grid = CompressedGrid(grid, UPLINK, downlink=None)
    found = run(inner(), [], grid=grid)
    assert fraction_sent(grid.ledger) == pytest.approx(0.02, rel=0.15)
    assert is_steady(grid.ledger)
    assert distance(found, plain(FedAvg)) < 0.1


def test_the_error_target_is_met() -> None:
    uplink = "waterfill(ratio=0.02, nmse=exponential(0.001, 0.01, rounds=10))"
    strategy = Compressed(inner(), uplink, seed=0)
    found = run(strategy, [CompressionMod()], num_rounds=28)
    errors = [r["nmse"] for r in strategy.ledger.rounds()]
    assert errors[0] < 0.001
    assert np.mean(errors[12:20]) == pytest.approx(0.01, rel=0.1)
    assert errors[20:] == pytest.approx([0.01] * 8, rel=0.1)
    assert is_steady(strategy.ledger)
    assert distance(found, plain(FedAvg, 28)) < 0.1
