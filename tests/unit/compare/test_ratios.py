"""The log of a run gives the ratios that `compare` measures."""

import re

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import strategy as legacy
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.compare.judging.effect import compute_effect
from fl_lowrank.compare.running.legacy import create_server_app
from fl_lowrank.compare.running.pairing import Pairing


def create_model(width):
    shapes = 2 * [(80, width), (width,)]
    return [np.random.default_rng().standard_normal(s, np.float32) for s in shapes]


def train(model):
    return [x + 0.01 * np.roll(x, 1) for x in model]


class Client(NumPyClient):
    def fit(self, parameters, config):
        return train(parameters), 3, {"loss": 1.0}

    def evaluate(self, parameters, config):
        return 1.0, 3, {}


def answer(message, context):
    content = RecordDict({"metrics": MetricRecord({"num-examples": 3, "loss": 1.0})})
    if message.metadata.message_type == "train":
        model = message.content["arrays"].to_numpy_ndarrays()
        content["arrays"] = ArrayRecord(train(model))
    return Message(content, reply_to=message)


def run(api, width, settings):
    with Pairing(settings, 0) as pairing:
        model = create_model(width)
        if api == "legacy":
            strategy = legacy.FedAvg(initial_parameters=ndarrays_to_parameters(model))
            grid = pairing.connect(ClientApp(lambda context: Client().to_client()), 2)
            grid.run_app(create_server_app(lambda: strategy, 4))
        else:
            FedAvg().start(pairing.connect(answer, 2), ArrayRecord(model), 4)
    return pairing


@pytest.mark.parametrize(("width", "has_overhead"), [(32, True), (1024, False)])
@pytest.mark.parametrize("api", ["message", "legacy"])
def test_the_log_agrees_with_the_table(api, width, has_overhead):
    plain, compressed = (run(api, width, x) for x in (None, {"preset": "default"}))
    effect = compute_effect([(plain.record, compressed.record)], {})
    (ledger,) = compressed._ledgers
    for direction, ratio in ("up", effect.ratio_up), ("down", effect.ratio_down):
        sent, dense = ledger.count_message_bytes(direction)
        assert dense / sent == pytest.approx(ratio, rel=0.03)
    ratios = re.findall(r"(?:compression ratio|about) ([\d.]+)x", ledger.summary())
    assert effect.has_notable_overhead == has_overhead
    expected = [effect.ratio, effect.ratio_network] if has_overhead else [effect.ratio]
    assert list(map(float, ratios)) == pytest.approx(expected, rel=0.05)
