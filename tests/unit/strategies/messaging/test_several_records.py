"""A model in several records leaves the server as one compressed record."""

import numpy as np
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.fleet import WEIGHTS
from tests.support.small_runs import record_of

MODELS = {"arrays": WEIGHTS, "teacher": WEIGHTS[::-1]}


def test_each_record_is_sent_once_and_restored():
    app, received = ClientApp(mods=[CompressionMod()]), {}

    @app.train()
    def train(message, context):
        received.update(message.content)
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    nodes = LoopbackGrid(app, 1, raise_errors=True)
    records = {key: record_of(w=x) for key, x in MODELS.items()}
    content = RecordDict({**records, "config": ConfigRecord({"epochs": 2})})
    grid = CompressedGrid(nodes)
    grid.send_and_receive([Message(content, nodes.node_ids[0], "train")])
    assert sum(m.array_bytes for m in nodes.messages) < WEIGHTS.nbytes
    assert dict(received.pop("config")) == {"epochs": 2}
    assert received.keys() == MODELS.keys()
    for key, x in MODELS.items():
        assert np.linalg.norm(received[key]["w"].numpy() - x) < 0.05 * np.linalg.norm(x)
