"""The manual's spec string for each family trains ordinary models through both APIs."""

import re
from contextlib import nullcontext
from functools import cache
from unittest.mock import Mock

import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.serverapp.strategy import FedAvg
from torch import nn
from torch.nn.functional import cross_entropy

from benchmarks.families import UPLINKS
from fl_lowrank.clients import CompressedClient, CompressionMod, build_gradient_fn
from fl_lowrank.errors import ProtocolError
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs
from tests.support.digit_apps import X, Y, accuracy, sgd
from tests.support.small_runs import logged, partition_of
from tests.support.sources import ROOT

DOCS = ROOT / "docs"
PAGE = (DOCS / "reference" / "compressors.md").read_text("utf-8")
FAMILIES = "low-rank", "sparse dithering", "importance"
NUM_CLIENTS, NUM_ROUNDS = 3, 7
DATA = [(X[i:900:NUM_CLIENTS], Y[i:900:NUM_CLIENTS]) for i in range(NUM_CLIENTS)]


class Net(nn.Module):
    """Has a constant buffer, a frozen layer, BatchNorm, dropout and tied weights."""

    def __init__(self):
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            self.register_buffer("center", torch.from_numpy(X.mean(0)))
            frozen, tied = nn.Linear(64, 64).requires_grad_(False), nn.Linear(64, 64)
            self.layers = nn.Sequential(
                *(frozen, nn.BatchNorm1d(64), nn.Dropout(0.1)),
                *(tied, nn.Tanh(), tied, nn.Tanh(), nn.Linear(64, 10)),
            )

    def forward(self, x):
        return self.layers(x - self.center)


def load_batches(client):
    x, y = map(torch.from_numpy, DATA[client])
    return zip(x.split(100), y.split(100), strict=True)


def build_manuals_gradient(client):
    """Run the manual's example, and return its gradient function."""
    (block,) = re.findall(
        r"```python\n(from fl_lowrank.clients.*?)```", PAGE, re.DOTALL
    )
    names = {"Net": Net, "ClientApp": ClientApp, "cross_entropy": cross_entropy}
    names |= {"device": "cpu", "load_batches": lambda context: load_batches(client)}
    exec(block, names)
    return names["gradient"]


def load(model, arrays):
    pairs = zip(model.state_dict(), map(torch.tensor, arrays), strict=True)
    model.load_state_dict(dict(pairs))
    return model


def list_arrays(model):
    return [x.numpy().copy() for x in model.state_dict().values()]


def train_with_messages(uplink, build_gradient=None):
    """Return the trained model and the strategy; None stands for plain Flower."""

    def compress(message, context, call_next):
        mod = CompressionMod(gradient=build_gradient(partition_of(context)))
        return mod(message, context, call_next)

    app = ClientApp(mods=[compress] if uplink else [])

    @app.train()
    def train(message, context):
        model = Net()
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        sgd(model, *DATA[partition_of(context)])
        metrics = MetricRecord({"num-examples": 1})
        content = {"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    torch.manual_seed(0)
    strategy = FedAvg(fraction_evaluate=0.0)
    strategy = Compressed(strategy, uplink, seed=0) if uplink else strategy
    grid, arrays = LoopbackGrid(app, NUM_CLIENTS), ArrayRecord(Net().state_dict())
    result = strategy.start(grid, arrays, NUM_ROUNDS)
    return load(Net(), result.arrays.to_numpy_ndarrays()), strategy


class Client(NumPyClient):
    def __init__(self, index):
        self.index, self.model = index, Net()

    def fit(self, parameters, config):
        sgd(load(self.model, parameters), *DATA[self.index])
        return list_arrays(self.model), 1, {}


def train_with_legacy_api(uplink, build_gradient):
    """Return the trained model and the strategy."""
    torch.manual_seed(0)
    clients = [
        CompressedClient(Client(i), name=i, gradient=build_gradient(i))
        for i in range(NUM_CLIENTS)
    ]
    initial = ndarrays_to_parameters(list_arrays(Net()))
    inner = legacy_runs.fedavg(initial_parameters=initial, fraction_evaluate=0.0)
    strategy = Compressed(inner, uplink, seed=0)
    arrays, _ = legacy_runs.train(strategy, legacy_runs.proxies_of(clients), NUM_ROUNDS)
    return load(Net(), arrays), strategy


both_apis = pytest.mark.parametrize(
    "train", [train_with_messages, train_with_legacy_api]
)


@cache
def measure_plain_accuracy():
    return accuracy(train_with_messages(None)[0])


def read_column(strategy, column):
    return [row[column] for row in strategy.ledger.rounds() if row["round"]]


def test_the_guide_advises_the_spec_strings_of_the_benchmark():
    guide = (DOCS / "guide" / "tuning.md").read_text("utf-8")
    assert all(f"| `{UPLINKS[family]}` |" in guide for family in FAMILIES)


@both_apis
@pytest.mark.parametrize("family", FAMILIES)
def test_each_family_trains(family, train):
    gradients = [Mock(wraps=build_manuals_gradient(i)) for i in range(NUM_CLIENTS)]
    model, strategy = train(UPLINKS[family], gradients.__getitem__)
    assert accuracy(model) > measure_plain_accuracy() - 0.05 > 0.7
    assert read_column(strategy, "num_replies") == [NUM_CLIENTS] * NUM_ROUNDS
    torch.testing.assert_close(model.layers[0].weight, Net().layers[0].weight)
    sent, dense = (
        sum(read_column(strategy, c)) for c in ("bytes_up", "bytes_up_dense")
    )
    assert sent < dense / 5
    # Two steps in rounds 1 and 6: frozen and tied arrays are not due in between.
    expected = 4 if family == "importance" else 0
    assert [gradient.call_count for gradient in gradients] == [expected] * NUM_CLIENTS


@both_apis
def test_own_gradient_function_may_omit_frozen_and_tied_arrays(train):
    def build_gradient(client):
        def gradient(arrays, message, context):
            model, (x, y) = Net(), next(load_batches(client))
            names = dict(zip(model.state_dict(), arrays, strict=True))
            model.load_state_dict({own: arrays[name] for own, name in names.items()})
            tied = (arrays[names[f"layers.{i}.weight"]] for i in (3, 5))
            torch.testing.assert_close(*tied)
            cross_entropy(model(x), y).backward()
            return {names[own]: p.grad for own, p in model.named_parameters()}

        return gradient

    model, strategy = train(UPLINKS["importance"], build_gradient)
    assert accuracy(model) > measure_plain_accuracy() - 0.05
    assert read_column(strategy, "num_replies") == [NUM_CLIENTS] * NUM_ROUNDS


@both_apis
@pytest.mark.parametrize("num_good_calls", [0, 2 * NUM_CLIENTS])
def test_failure_of_the_gradient_function_is_reported_as_such(train, num_good_calls):
    calls = []

    def compute_loss(model, message, context):
        calls.append(context)
        if len(calls) > num_good_calls:
            raise torch.OutOfMemoryError("no room")
        return model(torch.from_numpy(X[:9])).square().mean()

    uplink = UPLINKS["importance"].replace("steps=2", "steps=2, refresh=2")
    reason = "gradient function for importance weights raised OutOfMemoryError: no room"
    # A legacy run goes on without updates, and its server logs each reason.
    is_legacy = train is train_with_legacy_api
    ending = nullcontext() if is_legacy else pytest.raises(ProtocolError, match=reason)
    with logged() as lines, ending:
        train(uplink, lambda client: build_gradient_fn(Net(), compute_loss))
    who = "Compressed" if is_legacy else "CompressionMod"
    assert any(line.startswith(who) and reason in line for line in lines)
    assert not any("compression had changed" in line for line in lines)
    assert not any("training raised" in line for line in lines)
