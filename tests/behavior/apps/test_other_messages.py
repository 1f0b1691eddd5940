"""Messages outside of training and evaluation count in the ledger."""

import numpy as np
import pytest
from flwr.app import Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import quadratic_app, record_of, train

ARRAYS = record_of(x=np.arange(1000.0))
SIZE = len(ARRAYS["x"].data)


def echoing_grid():
    app = quadratic_app()
    app.query()(lambda message, context: Message(message.content, reply_to=message))
    return LoopbackGrid(app, 2)


def query(grid):
    node = next(iter(grid.get_node_ids()))
    grid.send_and_receive([Message(RecordDict({"arrays": ARRAYS}), node, "query")])


def other_bytes(ledger):
    return [
        ledger.bytes_of(None, direction, "evaluate") for direction in ("down", "up")
    ]


@pytest.mark.parametrize("uplink", [None, "auto"])
@pytest.mark.parametrize("has_begun", [False, True])
def test_a_query_of_a_custom_loop_is_counted_once(uplink, has_begun):
    grid = CompressedGrid(echoing_grid(), uplink)
    if has_begun:
        train(FedAvg(fraction_evaluate=0.0), grid=grid, num_rounds=1)
    query(grid)
    assert other_bytes(grid.ledger) == [SIZE, SIZE]


@pytest.mark.parametrize("settings", [{"uplink": None}, {"downlink": None}, {}])
def test_a_query_of_a_strategy_is_counted_once(settings):
    class Querying(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            query(grid)
            return super().configure_train(server_round, arrays, config, grid)

    strategy = Compressed(Querying(fraction_evaluate=0.0), seed=0, **settings)
    train(strategy, grid=echoing_grid(), num_rounds=1)
    assert other_bytes(strategy.ledger) == [SIZE, SIZE]
