"""No timeout gives a message a time-to-live that Flower rejects."""

import math
import sys
from datetime import UTC, datetime

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed, CompressedGrid, Consensus, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import decentralised_runs
from tests.support.small_runs import NUM_NODES, quadratic_app, train

huge = pytest.mark.parametrize("timeout", [sys.maxsize, math.inf], ids=["max", "inf"])


def connect(app):
    """Return a grid that checks the expiry of each request as Flower's store does."""

    def check(request):
        datetime.fromtimestamp(request.metadata.created_at + request.metadata.ttl, UTC)

    grid = LoopbackGrid(app, NUM_NODES)
    grid.on_request = check
    return grid


@huge
@pytest.mark.parametrize("kind", ["Compressed", "CompressedGrid", "FedBuff", "plain"])
def test_all_rounds_train(kind, timeout):
    grid = connect(quadratic_app())
    strategy = FedAvg() if kind.startswith("Compressed") else FedBuff(3, 3)
    if kind == "CompressedGrid":
        grid = CompressedGrid(grid, node_timeout=sys.maxsize)
    elif kind != "plain":
        strategy = Compressed(strategy, node_timeout=sys.maxsize)
    result = train(strategy, grid=grid, timeout=timeout)
    assert list(result.train_metrics_clientapp) == [1, 2]


@huge
def test_a_decentralized_run_is_as_with_a_usual_timeout(timeout):
    def run(timeout):
        grid = connect(decentralised_runs.App().app)
        strategy = Consensus(decentralised_runs.MIXING, seed=0)
        return strategy.start(grid, decentralised_runs.initial(), 2, timeout=timeout)

    assert run(timeout).arrays == run(600.0).arrays
