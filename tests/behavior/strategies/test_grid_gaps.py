"""A custom loop gets replies with some missing values, as in plain Flower."""

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import record_of

PROTOTYPES = np.random.default_rng(0).standard_normal((10, 512), "f4")


def exchange(returned, **settings):
    app = ClientApp(mods=[CompressionMod()])

    @app.train()
    def train(message, context):
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": record_of(w=returned), "metrics": metrics})
        return Message(content, reply_to=message)

    grid = CompressedGrid(LoopbackGrid(app, 1), **settings)
    content = RecordDict({"arrays": record_of(w=PROTOTYPES)})
    (reply,) = grid.send_and_receive([Message(content, *grid.get_node_ids(), "train")])
    return reply


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_gaps_arrive_exactly_unless_the_grid_knows_a_strategy_of_flower(value):
    returned = PROTOTYPES + 1
    returned[3] = value
    received = exchange(returned).content["arrays"]["w"].numpy()
    np.testing.assert_array_equal(received, returned)
    assert exchange(returned, strategy=FedAvg()).has_error()


def test_an_array_of_only_nan_is_still_rejected():
    assert exchange(PROTOTYPES * np.nan).has_error()
