"""Federations that train a published architecture, and their check."""

import numpy as np
import torch
from flwr.client import NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg

from benchmarks.families import UPLINKS
from fl_lowrank.clients import (
    CompressedClient,
    CompressionMod,
    build_gradient_fn,
    model_delta,
)
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs
from tests.support.published_networks import NETWORKS, compute_loss
from tests.support.small_runs import app_of, logged, record_of

NUM_CLIENTS, NUM_ROUNDS = 2, 3
OPTIMIZERS = {
    "sgd": lambda weights: torch.optim.SGD(weights, 0.003, 0.9, weight_decay=5e-4),
    "adamw": lambda weights: torch.optim.AdamW(weights, 3e-4),
}
#: The share of the updates' squared norm that may still be in the residuals. Sending 5%
#: of the entries three times delivers at least about 10% of Adam's even updates.
MAX_ERRORS = {
    "default": 0.05,
    "low-rank": 0.5,
    "sparse dithering": 0.5,
    "importance": 0.9,
}


class Federation:
    """Trains a network, and sums the updates that plain Flower would deliver."""

    def __init__(self, network, optimizer, reply):
        torch.manual_seed(0)
        self.network, self.optimizer = (
            NETWORKS[network]().train(),
            OPTIMIZERS[optimizer],
        )
        self.initial, self.model = self.read_network(), self.read_network()
        names = self.names = list(self.initial)
        self.personal = [n for n in names if n.endswith("running_mean")]
        self.personal = self.personal or [n for n in names if "norm" in n or "ln_" in n]
        self.personal.append(names[-1])
        matrices = [i for i, name in enumerate(names) if self.initial[name].ndim > 1]
        self.returned = {
            "whole": names,
            "shared": [name for name in names if name not in self.personal],
            "later layers": names[matrices[len(matrices) // 2] :],
        }[reply]
        weights = dict(self.network.named_parameters())
        self.updates = {
            n: 0.0 for n in self.returned if n in weights and n not in self.personal
        }
        self.replies = []

    def read_network(self):
        return {n: x.numpy().copy() for n, x in self.network.state_dict().items()}

    def train(self, received, client=0):
        self.network.load_state_dict({n: torch.tensor(x) for n, x in received.items()})
        optimizer = self.optimizer(self.network.parameters())
        for _ in range(2):
            optimizer.zero_grad()
            compute_loss(self.network).backward()
            optimizer.step()
        trained = self.read_network()
        for name in self.updates:
            self.updates[name] += (trained[name] - received[name]) / NUM_CLIENTS
        self.replies.append(trained)
        return {name: trained[name] for name in self.returned}

    def compute_gradient(self, arrays, message, context):
        assert len(arrays) == len(self.names)
        gradient = build_gradient_fn(self.network, lambda net, *_: compute_loss(net))
        return gradient(arrays, message, context)

    def merge(self, mean):
        self.model |= zip(self.returned, mean, strict=True)
        return self.model

    def run_messages(self, uplink):
        federation = self

        class Merging(FedAvg):
            def aggregate_train(self, *arguments):
                mean, metrics = super().aggregate_train(*arguments)
                return record_of(**federation.merge(mean.to_numpy_ndarrays())), metrics

        inner = (FedAvg if self.returned == self.names else Merging)(
            fraction_evaluate=0.0
        )
        strategy = Compressed(inner, uplink, personal=self.personal, seed=0)
        app = app_of(self.train, [CompressionMod(gradient=self.compute_gradient)])
        grid = LoopbackGrid(app, NUM_CLIENTS)
        result = strategy.start(grid, record_of(**self.initial), NUM_ROUNDS)
        return {name: x.numpy() for name, x in result.arrays.items()}

    def run_legacy(self, uplink):
        federation = self

        class Client(NumPyClient):
            def fit(self, parameters, config):
                received = dict(zip(federation.names, parameters, strict=True))
                return list(federation.train(received).values()), 1, {}

        initial = ndarrays_to_parameters(list(self.initial.values()))
        options = legacy_runs.options(
            NUM_CLIENTS, initial_parameters=initial, fraction_evaluate=0.0
        )
        inner = LegacyFedAvg(**options)
        personal = [self.names.index(name) for name in self.personal]
        strategy = Compressed(inner, uplink, personal=personal, seed=0)
        clients = [
            CompressedClient(Client(), name=i, gradient=self.compute_gradient)
            for i in range(NUM_CLIENTS)
        ]
        model, _ = legacy_runs.train(
            strategy, legacy_runs.proxies_of(clients), NUM_ROUNDS
        )
        return dict(zip(self.names, model, strict=True))


#: One network for each family of compressors.
MAIN_CASES = [
    ("bert", "message", "sgd", "whole", "importance"),
    ("efficientnet", "message", "sgd", "whole", "default"),
    ("resnet", "legacy", "sgd", "whole", "low-rank"),
    ("vit", "legacy", "adamw", "whole", "sparse dithering"),
]


def watch_origins(monkeypatch):
    """Collect for each reply the positions of the arrays that it is coded against."""
    found, name_arrays = [], model_delta.name_arrays

    def observe(received, *arguments):
        names = name_arrays(received, *arguments)
        positions = {name: i for i, name in enumerate(received.views)}
        found.append([positions.get(name) for name in names.flat.values()])
        return names

    monkeypatch.setattr(model_delta, "name_arrays", observe)
    return found


def check_network(monkeypatch, network, api, optimizer, reply, family):
    """Train a network, and compare the model with the sum of the clients' updates."""
    origins = watch_origins(monkeypatch)
    federation = Federation(network, optimizer, reply)
    run = federation.run_legacy if api == "legacy" else federation.run_messages
    with logged() as lines:
        model = run(UPLINKS[family])

    assert not [line for line in lines if "Compress" in line]
    positions = [federation.names.index(name) for name in federation.returned]
    assert origins == [positions] * NUM_CLIENTS * NUM_ROUNDS
    initial, updates = federation.initial, federation.updates
    for name in federation.personal:
        np.testing.assert_array_equal(model[name], initial[name], name)
    for name in federation.returned:
        if name.endswith("running_var"):
            mean = np.mean([x[name] for x in federation.replies[-NUM_CLIENTS:]], 0)
            np.testing.assert_allclose(model[name], mean, rtol=1e-5, err_msg=name)
    error = sum(np.sum((model[n] - initial[n] - x) ** 2) for n, x in updates.items())
    assert error < MAX_ERRORS[family] * sum(np.sum(x**2) for x in updates.values())
