"""SCAFFOLD on the legacy API, as a task of `benchmarks.accuracy`.

Public apps use two layouts. In one, the server appends its control variate to the
model, and clients return two deltas. In the other, the variate is part of the initial
model, and clients return their weights and the variate's delta.

S. P. Karimireddy et al., "SCAFFOLD: Stochastic Controlled Averaging for Federated
Learning", ICML 2020, arXiv 1910.06378; option II.
"""

import time
from collections import Counter
from statistics import fmean
from typing import Any

import numpy as np
import torch
from flwr.client import NumPyClient
from flwr.common import FitIns, NDArrays, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, SimpleClientManager
from flwr.server.strategy import FedAvg
from torch import nn

from fl_lowrank.clients import CompressedClient
from fl_lowrank.compare.running.pairing import Pairing

from ..federation import Federation, Outcome, Settings
from ..legacy import Proxy


def _read_weights(model: nn.Module) -> NDArrays:
    return [x.detach().numpy().copy() for x in model.parameters()]


def _load_weights(model: nn.Module, weights: NDArrays) -> nn.Module:
    for parameter, x in zip(model.parameters(), weights, strict=False):
        parameter.detach().copy_(torch.tensor(x))
    return model


class _Client(NumPyClient):
    def __init__(
        self, federation: Federation, index: int, *, sends_deltas: bool
    ) -> None:
        self.federation, self.index, self.sends_deltas = federation, index, sends_deltas
        self.variate = [np.zeros_like(x) for x in _read_weights(federation.model)]

    def fit(self, parameters: NDArrays, config: Any) -> tuple[NDArrays, int, Any]:
        federation, count = self.federation, len(self.variate)
        start, shared = parameters[:count], parameters[count:]
        model, steps = _load_weights(federation.model, start), list[None]()
        pairs = zip(shared, self.variate, strict=True)
        corrections = [torch.tensor(c - own) for c, own in pairs]

        def correct_gradients() -> None:
            steps.append(None)
            for parameter, x in zip(model.parameters(), corrections, strict=True):
                assert parameter.grad is not None
                parameter.grad += x

        federation.train(model, self.index, config["round"], correct_gradients)
        optimizer = federation.task.optimizer([*model.parameters()], config["round"])
        weights, length = _read_weights(model), len(steps) * optimizer.defaults["lr"]
        deltas = [y - x for x, y in zip(start, weights, strict=True)]
        changes = [-delta / length - c for delta, c in zip(deltas, shared, strict=True)]
        self.variate = [a + b for a, b in zip(self.variate, changes, strict=True)]
        return (deltas if self.sends_deltas else weights) + changes, 1, {}


class _Scaffold(FedAvg):
    def __init__(self, federation: Federation, *, is_appended: bool) -> None:
        self.federation, self.is_appended = federation, is_appended
        self.weights, self.scores = _read_weights(federation.model), list[float]()
        self.variate = [np.zeros_like(x) for x in self.weights]
        super().__init__(fraction_evaluate=0.0, initial_parameters=self._pack_model())

    def _pack_model(self) -> Any:
        return ndarrays_to_parameters(
            self.weights + self.variate * (not self.is_appended)
        )

    def configure_fit(
        self, server_round: int, parameters: Any, client_manager: Any
    ) -> Any:
        parameters = ndarrays_to_parameters(self.weights + self.variate)
        instruction, proxies = (
            FitIns(parameters, {"round": server_round}),
            client_manager.all(),
        )
        sampled = self.federation.sample_clients(server_round)
        return [(proxies[str(client)], instruction) for client in sampled]

    def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
        assert not failures, failures
        federation, count = self.federation, len(self.weights)
        lists = [parameters_to_ndarrays(result.parameters) for _, result in results]
        means = [np.mean(arrays, 0) for arrays in zip(*lists, strict=True)]
        share = len(results) / federation.task.num_clients
        for i in range(count):
            self.weights[i] = means[i] + self.is_appended * self.weights[i]
            self.variate[i] = self.variate[i] + share * means[count + i]
        if federation.is_scored(server_round):
            model = _load_weights(federation.model, self.weights)
            self.scores.append(federation.score(model))
        return self._pack_model(), {}


def run(federation: Federation, settings: Settings, *, is_appended: bool) -> Outcome:
    """Train with SCAFFOLD in one of its two layouts."""
    manager, proxies = SimpleClientManager(), list[Any]()
    for index in range(federation.task.num_clients):
        client = _Client(federation, index, sends_deltas=is_appended)
        wrapped = client.to_client() if settings is None else CompressedClient(client)
        proxies.append(Proxy(index, lambda name, ins, c=wrapped: getattr(c, name)(ins)))
        manager.register(proxies[-1])
    strategy = _Scaffold(federation, is_appended=is_appended)
    server = Server(client_manager=manager, strategy=strategy)
    with Pairing(settings, federation.seed):
        begin = time.process_time()
        server.fit(federation.task.num_rounds, None)
        seconds = time.process_time() - begin
    sizes = sum((proxy.sizes for proxy in proxies), Counter())
    return Outcome(fmean(strategy.scores), sizes["up"], sizes["down"], seconds)
