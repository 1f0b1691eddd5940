"""Compares the legacy API with plain Flower and with the Message API.

``python -m benchmarks.legacy accuracy`` trains a network with BatchNorm on non-IID
digits in three ways, and prints accuracy and traffic. Traffic is the size of the
protobuf messages: those of ``start_server``, or the content of each ``Message``.

``python -m benchmarks.legacy memory`` measures the peak memory of a legacy server whose
clients run in another process.
"""

import argparse
import logging
import multiprocessing
import os
import pickle
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from multiprocessing.connection import Connection
from threading import Lock
from typing import Any

import numpy as np
import psutil
import torch
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import NDArrays, ndarrays_to_parameters, parameters_to_ndarrays, serde
from flwr.server import Server, SimpleClientManager
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg
from sklearn.datasets import load_digits
from torch import nn

from benchmarks.tools.peak_memory import measure_peak_bytes
from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

NUM_CLIENTS, NUM_TRAIN, LEARNING_RATE = 4, 1200, 0.05
#: The model of the memory benchmark: 32 MB in eight matrices.
SHAPES = [(1000, 1000)] * 8


class Proxy:
    """A client proxy that calls a function, and counts protobuf bytes."""

    def __init__(self, cid: int, call: Callable[[str, Any], Any]) -> None:
        self.cid, self._call, self.sizes = str(cid), call, Counter[str]()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Return the proxy's method ``fit``, ``evaluate`` or ``get_properties``."""
        if name not in ("fit", "evaluate", "get_properties"):
            raise AttributeError(name)

        def method(ins: Any, *args: Any, **kwargs: Any) -> Any:
            self.sizes["down"] += getattr(serde, f"{name}_ins_to_proto")(ins).ByteSize()
            res = self._call(name, ins)
            self.sizes["up"] += getattr(serde, f"{name}_res_to_proto")(res).ByteSize()
            return res

        return method


class DigitsClient(NumPyClient):
    """Holds a share of the digits; four fifths of it are sorted by class."""

    def __init__(self, index: int, seed: int) -> None:
        images, labels = load_digits(return_X_y=True)
        order = np.random.default_rng(seed).permutation(len(labels))
        self.x = torch.tensor(images[order] / 16, dtype=torch.float32)
        self.y = torch.tensor(labels[order])
        mixed = NUM_TRAIN // 5
        by_class = mixed + self.y[mixed:NUM_TRAIN].argsort(stable=True)
        shares = torch.arange(mixed).chunk(NUM_CLIENTS), by_class.chunk(NUM_CLIENTS)
        self.own = torch.cat([share[index] for share in shares])
        self.generator = torch.Generator().manual_seed(seed * NUM_CLIENTS + index)
        torch.manual_seed(seed)
        self.model = nn.Sequential(
            *(nn.Linear(64, 256), nn.BatchNorm1d(256), nn.ReLU()),
            *(nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10)),
        )

    def get_parameters(self, config: Any) -> NDArrays:
        """Return copies of the model's arrays."""
        return [x.numpy().copy() for x in self.model.state_dict().values()]

    def _load(self, parameters: NDArrays) -> None:
        pairs = zip(self.model.state_dict(), parameters, strict=True)
        self.model.load_state_dict({name: torch.tensor(x) for name, x in pairs})

    def fit(self, parameters: NDArrays, config: Any) -> tuple[NDArrays, int, Any]:
        """Train for one epoch."""
        self._load(parameters)
        optimizer = torch.optim.SGD(self.model.train().parameters(), config["lr"])
        order = torch.randperm(len(self.own), generator=self.generator)
        for batch in self.own[order].split(30):
            optimizer.zero_grad()
            logits = self.model(self.x[batch])
            nn.functional.cross_entropy(logits, self.y[batch]).backward()
            optimizer.step()
        return self.get_parameters({}), len(self.own), {}

    def accuracy(self, parameters: NDArrays) -> float:
        """Return the accuracy in percent on the digits that no client trains on."""
        self._load(parameters)
        guesses = self.model.eval()(self.x[NUM_TRAIN:]).argmax(1)
        return 100.0 * float((guesses == self.y[NUM_TRAIN:]).float().mean())


def run_server(
    proxies: list[Any], initial: NDArrays, num_rounds: int, *, compresses: bool
) -> NDArrays:
    """Run Flower's legacy server with FedAvg; return the last model."""
    strategy: Any = LegacyFedAvg(
        fraction_evaluate=0.0,
        initial_parameters=ndarrays_to_parameters(initial),
        on_fit_config_fn=lambda _: {"lr": LEARNING_RATE},
    )
    initial.clear()
    manager = SimpleClientManager()
    for proxy in proxies:
        manager.register(proxy)
    strategy = Compressed(strategy) if compresses else strategy
    server = Server(client_manager=manager, strategy=strategy)
    server.set_max_workers(1)
    server.fit(num_rounds, None)
    return parameters_to_ndarrays(server.parameters)


def train_legacy(seed: int, num_rounds: int, *, compresses: bool) -> list[float]:
    """Return accuracy, bytes up and bytes down with the legacy API."""
    clients = [DigitsClient(i, seed) for i in range(NUM_CLIENTS)]
    proxies = []
    for i, client in enumerate(clients):
        wrapped = CompressedClient(client, name=i) if compresses else client.to_client()
        proxies.append(Proxy(i, lambda name, ins, c=wrapped: getattr(c, name)(ins)))
    initial = clients[0].get_parameters({})
    model = run_server(proxies, initial, num_rounds, compresses=compresses)
    sizes = sum((proxy.sizes for proxy in proxies), Counter())
    return [clients[0].accuracy(model), sizes["up"], sizes["down"]]


def train_messages(seed: int, num_rounds: int) -> list[float]:
    """Return accuracy, bytes up and bytes down of the same run with the Message API."""
    clients = [DigitsClient(i, seed) for i in range(NUM_CLIENTS)]
    names, app = list(clients[0].model.state_dict()), ClientApp(mods=[CompressionMod()])

    def to_record(arrays: NDArrays) -> ArrayRecord:
        return ArrayRecord(dict(zip(names, map(torch.tensor, arrays), strict=True)))

    @app.train()
    def train(message: Message, context: Context) -> Message:
        client = clients[int(context.node_config["partition-id"])]
        model = message.content.array_records["arrays"].to_numpy_ndarrays()
        trained, count, _ = client.fit(model, message.content["config"])
        metrics = MetricRecord({"num-examples": count})
        content = RecordDict({"arrays": to_record(trained), "metrics": metrics})
        return Message(content, reply_to=message)

    grid, sizes = LoopbackGrid(app, NUM_CLIENTS), Counter[str]()

    def counter(direction: str) -> Callable[[Message], None]:
        return lambda message: sizes.update(
            {direction: serde.recorddict_to_proto(message.content).ByteSize()}
        )

    grid.on_request, grid.on_reply = counter("down"), counter("up")
    result = Compressed(FedAvg(fraction_evaluate=0.0), seed=0).start(
        grid,
        to_record(clients[0].get_parameters({})),
        num_rounds,
        train_config=ConfigRecord({"lr": LEARNING_RATE}),
    )
    accuracy = clients[0].accuracy(result.arrays.to_numpy_ndarrays())
    return [accuracy, sizes["up"], sizes["down"]]


def compare_accuracy(num_seeds: int, num_rounds: int) -> None:
    """Print the mean accuracy and traffic of the three ways to train."""
    variants: dict[str, Callable[[int], list[float]]] = {
        "legacy, plain": lambda s: train_legacy(s, num_rounds, compresses=False),
        "legacy, compressed": lambda s: train_legacy(s, num_rounds, compresses=True),
        "Message API, compressed": lambda s: train_messages(s, num_rounds),
    }
    print("| variant | accuracy (%) | by seed | kB up | kB down |\n|-|-:|-|-:|-:|")
    for name, train in variants.items():
        rows = np.array([train(seed) for seed in range(num_seeds)])
        accuracy, up, down = rows.mean(0)
        each = " ".join(f"{x:.1f}" for x in rows[:, 0])
        cells = name, f"{accuracy:.2f}", each, f"{up / 1e3:.0f}", f"{down / 1e3:.0f}"
        print(f"| {' | '.join(cells)} |", flush=True)


class NoisyClient(NumPyClient):
    """Returns the model with a random change of low rank."""

    def fit(self, parameters: NDArrays, config: Any) -> tuple[NDArrays, int, Any]:
        """Change each matrix."""
        for x in parameters:
            x += 0.01 * (torch.randn(len(x), 2) @ torch.randn(2, x.shape[1])).numpy()
        return parameters, 1, {}


def serve_clients(pipe: Connection, compresses: bool) -> None:
    """Answer the calls of all clients until the server's process ends."""
    while True:
        try:
            cid, name, ins = pipe.recv()
        except EOFError:
            return
        client = NoisyClient().to_client()
        client = CompressedClient(client, name=cid) if compresses else client
        pipe.send(getattr(client, name)(ins))


def measure_server(num_clients: int, compresses: bool) -> float:
    """Return the growth of this process's peak memory during a run, in models."""
    pipe, other = multiprocessing.Pipe()
    spawn, lock = multiprocessing.get_context("spawn"), Lock()
    spawn.Process(target=serve_clients, args=(other, compresses), daemon=True).start()

    def call(cid: int, name: str, ins: Any) -> Any:
        with lock:
            pipe.send_bytes(pickle.dumps((cid, name, ins)))
            return pipe.recv()

    proxies = [Proxy(i, lambda *a, i=i: call(i, *a)) for i in range(num_clients)]
    before, rng = psutil.Process().memory_info().rss, np.random.default_rng(0)
    initial = [rng.standard_normal(shape, np.float32) for shape in SHAPES]
    size = sum(x.nbytes for x in initial)
    run_server(proxies, initial, 3, compresses=compresses)
    return (measure_peak_bytes() - before) / size


def compare_memory(num_clients: int) -> None:
    """Print the peak memory of a plain and a compressed server (Linux only)."""
    # Large blocks go back to the system at once, so the peak is that of live data.
    environment = os.environ | {"MALLOC_MMAP_THRESHOLD_": "131072"}
    for name in ("plain", "compressed"):
        command = [sys.executable, "-m", "benchmarks.legacy", f"memory-{name}"]
        command += "--clients", str(num_clients)
        subprocess.run(command, env=environment, check=True)


def main() -> None:
    """Run the benchmark that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    kinds = "accuracy", "memory", "memory-plain", "memory-compressed"
    parser.add_argument("benchmark", choices=kinds)
    parser.add_argument("--seeds", type=int, default=5, help="number of seeds")
    parser.add_argument("--rounds", type=int, default=20, help="rounds of each run")
    parser.add_argument("--clients", type=int, default=10, help="of the memory runs")
    arguments = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    if arguments.benchmark == "accuracy":
        compare_accuracy(arguments.seeds, arguments.rounds)
    elif arguments.benchmark == "memory":
        compare_memory(arguments.clients)
    else:
        peak = measure_server(
            arguments.clients, arguments.benchmark == "memory-compressed"
        )
        print(
            f"{arguments.benchmark}: {peak:.1f} models with {arguments.clients} clients"
        )


if __name__ == "__main__":
    main()
