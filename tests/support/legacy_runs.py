"""A small legacy app, and Flower's own ``Server`` over in-process proxies."""

import random
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from flwr.client import Client, NumPyClient
from flwr.common import (
    GetPropertiesIns,
    NDArrays,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
    serde,
)
from flwr.server import History, Server, SimpleClientManager
from flwr.server.client_proxy import ClientProxy
from flwr.server.strategy import FedAvg

from fl_lowrank.clients import CompressedClient

NUM_CLIENTS = 3
SHAPES = (96, 64), (64,), (64, 4)
#: A model that is too large for the size floor.
LARGE_SHAPES = (400, 256), (256,), (256, 4)


def initial_model(shapes=SHAPES) -> NDArrays:
    rng = np.random.default_rng(0)
    return [rng.normal(size=shape).astype(np.float32) for shape in shapes]


def target_of(index: int, shapes=SHAPES) -> NDArrays:
    """Return a client's optimum: the initial model plus a change of low rank."""
    rng = np.random.default_rng(index + 1)
    factors = ([rng.normal(size=n) for n in shape] for shape in shapes)
    changes = (f[0] if len(f) == 1 else np.outer(*f) for f in factors)
    pairs = zip(initial_model(shapes), changes, strict=True)
    return [(x + change).astype(np.float32) for x, change in pairs]


class Quadratic(NumPyClient):
    """Moves the model towards its own optimum."""

    def __init__(self, index: int) -> None:
        self.index, self.target = index, target_of(index)

    def get_parameters(self, config):
        return initial_model()

    def fit(self, parameters, config):
        rate = float(config.get("learning_rate", 0.3))
        pairs = zip(parameters, self.target, strict=True)
        trained = [x + rate * (t - x) for x, t in pairs]
        return trained, 10 * (self.index + 1), {"index": self.index}

    def evaluate(self, parameters, config):
        return distance(parameters, self.target), 10, {"index": self.index}


class LargeQuadratic(Quadratic):
    def __init__(self, index: int) -> None:
        self.index, self.target = index, target_of(index, LARGE_SHAPES)


def large_parameters() -> Any:
    return ndarrays_to_parameters(initial_model(LARGE_SHAPES))


def distance(a: NDArrays, b: NDArrays) -> float:
    """Return the root mean squared difference of two models."""
    differences = [np.ravel(x - y) for x, y in zip(a, b, strict=True)]
    return float(np.sqrt(np.mean(np.concatenate(differences) ** 2)))


def options(num_clients: int = NUM_CLIENTS, **changes: Any) -> dict[str, Any]:
    """Return arguments of a strategy in which all clients participate."""
    return {
        "min_fit_clients": num_clients,
        "min_evaluate_clients": num_clients,
        "min_available_clients": num_clients,
        "initial_parameters": ndarrays_to_parameters(initial_model()),
    } | changes


def fedavg(**changes: Any) -> FedAvg:
    return FedAvg(**options(**changes))


class Counting(FedAvg):
    """Records the numbers of results and failures of each round."""

    def __init__(self, **changes):
        super().__init__(**options(on_fit_config_fn=lambda r: {"round": r}, **changes))
        self.counts = []

    def aggregate_fit(self, server_round, results, failures):
        aggregated = super().aggregate_fit(server_round, results, failures)
        self.counts.append((len(results), len(failures)))
        return aggregated


class LocalProxy(ClientProxy):
    """Calls a client through Flower's protobuf messages, and counts their bytes.

    ``on_instruction`` and ``on_result`` may change a message on its way.
    """

    def __init__(self, cid: str, make: Callable[[], Client]) -> None:
        super().__init__(cid)
        self.make = make
        self.bytes_up = self.bytes_down = self.tensor_bytes = 0

    def on_instruction(self, name: str, ins: Any) -> None:
        pass

    def on_result(self, name: str, res: Any) -> None:
        pass

    def _call(self, name: str, ins: Any) -> Any:
        proto = getattr(serde, f"{name}_ins_to_proto")(ins)
        self.bytes_down += proto.ByteSize()
        ins = getattr(serde, f"{name}_ins_from_proto")(proto)
        self.on_instruction(name, ins)
        res = getattr(self.make(), name)(ins)
        self.on_result(name, res)
        for message in ins, res:
            if hasattr(message, "parameters"):
                self.tensor_bytes += sum(map(len, message.parameters.tensors))
        proto = getattr(serde, f"{name}_res_to_proto")(res)
        self.bytes_up += proto.ByteSize()
        return getattr(serde, f"{name}_res_from_proto")(proto)

    def get_properties(self, ins, timeout, group_id):
        return self._call("get_properties", ins)

    def get_parameters(self, ins, timeout, group_id):
        return self._call("get_parameters", ins)

    def fit(self, ins, timeout, group_id):
        return self._call("fit", ins)

    def evaluate(self, ins, timeout, group_id):
        return self._call("evaluate", ins)

    def reconnect(self, ins, timeout, group_id):
        raise NotImplementedError


def ask_properties(proxy: ClientProxy) -> None:
    proxy.get_properties(GetPropertiesIns({}), None, 0)


def proxies_of(clients: Sequence[Any]) -> list[LocalProxy]:
    built = [client.to_client() for client in clients]
    return [LocalProxy(f"c{i}", lambda c=c: c) for i, c in enumerate(built)]


def plain(cls: Any = Quadratic, count: int = NUM_CLIENTS) -> list[LocalProxy]:
    return proxies_of([cls(i) for i in range(count)])


def wrapped(cls: Any = Quadratic, count: int = NUM_CLIENTS) -> list[LocalProxy]:
    return proxies_of([CompressedClient(cls(i), name=i) for i in range(count)])


def train(
    strategy: Any,
    proxies: Sequence[ClientProxy],
    num_rounds: int = 4,
    server_class: type[Server] = Server,
    manager: SimpleClientManager | None = None,
) -> tuple[NDArrays, History]:
    """Run Flower's server loop; return the last model and the history."""
    manager = SimpleClientManager() if manager is None else manager
    for proxy in proxies:
        manager.register(proxy)
    server = server_class(client_manager=manager, strategy=strategy)
    server.set_max_workers(1)
    random.seed(0)
    history, _ = server.fit(num_rounds, timeout=None)
    return parameters_to_ndarrays(server.parameters), history
