"""The advised lines for the initial model run, and save what they promise."""

import logging
import re

import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank import build_initial_model
from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.reporting.initial_cost import (
    NOTABLE_SHARE,
    list_advised_lines,
)
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.legacy_entry_points import run_server_app
from tests.support.random_arrays import noise

NAMES = {
    "Net": lambda: torch.nn.Linear(300, 200),
    "num_rounds": 3,
    **{
        x.__name__: x for x in (ClientApp, CompressedClient, CompressionMod, Compressed)
    },
}


class Tuner(legacy.NumPyClient):
    def get_parameters(self, config):
        return [x.numpy() for x in NAMES["Net"]().state_dict().values()]

    def fit(self, parameters, config):
        return [x + noise(1, x.shape, 1e-5) for x in parameters], 1, {}

    def evaluate(self, parameters, config):
        return 0.0, 1, {}


def split_lines(text):
    """Return the advised code of the server and of the clients."""
    code = re.sub(r"(?m)^\t", "", text[text.index("# On the server") :])
    server, _, client = code.partition("# On the clients")
    return server, "#" + client


def execute(code, **names):
    names |= NAMES
    exec(code, names)
    return names


def run_message_api(server, client):
    app = execute(client)["app"]

    @app.train()
    def train(message, context):
        trained, _, _ = Tuner().fit(message.content["arrays"].to_numpy_ndarrays(), {})
        arrays = ArrayRecord(
            dict(zip(["weight", "bias"], map(torch.tensor, trained), strict=True))
        )
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "m": metrics}), reply_to=message)

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    execute(server, strategy=strategy, grid=LoopbackGrid(app, 2))


def run_legacy_api(server, client):
    strategy = execute(server, FedAvg=legacy.FedAvg)["strategy"]
    clients = [execute(client, client=Tuner())["client"] for _ in range(2)]
    legacy.train(strategy, legacy.proxies_of(clients), 3)


#: Apps with only the usual two lines.
USUAL = {
    run_message_api: (
        "from flwr.app import ArrayRecord\n"
        "strategy.start(grid, ArrayRecord(Net().state_dict()), num_rounds)",
        "app = ClientApp(mods=[CompressionMod()])",
    ),
    run_legacy_api: (
        "strategy = Compressed(FedAvg())",
        "client = CompressedClient(client)",
    ),
}


@pytest.mark.parametrize("run", USUAL)
def test_the_lines_in_the_log_give_the_promised_ratio(run, caplog):
    caplog.set_level(logging.INFO, "flwr")
    run(*USUAL[run])
    (advice,) = [x for x in caplog.messages if "the initial model makes up" in x]
    run(*split_lines(advice))
    promised = int(re.search(r"about (\d+)x", advice)[1])
    before, after = map(float, re.findall(r"compression ratio ([\d.]+)x", caplog.text))
    assert after == pytest.approx(promised, rel=0.2)
    assert after > before / (1 - NOTABLE_SHARE)
    assert caplog.text.count("the initial model makes up") == 1
    assert "different initial arrays" not in caplog.text


def test_the_lines_for_a_legacy_client_app_save_the_first_download():
    lines = list_advised_lines(is_legacy=True, has_mod=True)
    server, client = split_lines("\n".join(lines))
    strategy = execute(server, FedAvg=legacy.FedAvg)["strategy"]
    app = execute(client, client_fn=lambda context: Tuner().to_client())["app"]
    run_server_app(strategy, app, 1)
    assert strategy.ledger.round(1)["bytes_down"] < 2000


def test_the_log_advises_the_mod_before_the_wrapper(caplog):
    caplog.set_level(logging.INFO, "flwr")
    run_legacy_api(*USUAL[run_legacy_api])
    (advice,) = [x for x in caplog.messages if "the initial model makes up" in x]
    assert re.findall(r"(\w+)\(.*initial_arrays=", advice) == [
        "CompressionMod",
        "CompressedClient",
    ]
    server, client = split_lines(advice)
    strategy = execute(server, FedAvg=legacy.FedAvg)["strategy"]
    mod = execute(client, client=Tuner())["mod"]
    run_server_app(strategy, ClientApp(lambda context: Tuner().to_client(), [mod]), 1)
    assert strategy.ledger.round(1)["bytes_down"] < 2000


class LikeKeras:
    """Keras is no dependency. Its models are callable, and have ``get_weights``."""

    def __init__(self):
        self.weights = [torch.randn(200, 200).numpy()]

    def __call__(self, *inputs):
        raise ValueError("expected input tensors")

    def get_weights(self):
        return self.weights


@pytest.mark.parametrize("form", ["model", "function"])
def test_initial_arrays_may_be_a_keras_model(form):
    model = build_initial_model(LikeKeras)
    setting = model if form == "model" else lambda: build_initial_model(LikeKeras)
    parameters = legacy.ndarrays_to_parameters(model.get_weights())
    strategy = Compressed(legacy.FedAvg(initial_parameters=parameters), seed=0)
    clients = [CompressedClient(Tuner(), initial_arrays=setting) for _ in range(2)]
    legacy.train(strategy, legacy.proxies_of(clients), 1)
    assert strategy.ledger.round(1)["bytes_down"] < 2000
