"""The server's time and storage, for a given model and number of clients.

Earlier commits run this file too. Except for `pair_sampling`, it therefore imports only
what release 0.15 has.
"""

import gc
import json
import logging
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from benchmarks.federation import Federation, Task, build_mlp
from benchmarks.tasks.sampling import pair_sampling
from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid


class SampledFleet(NamedTuple):
    """Clients that train an MLP on Fashion-MNIST, with eight Adam steps per round."""

    cohort: int
    num_clients: int
    hidden_widths: tuple[int, ...]
    num_rounds: int = 15


class Load(NamedTuple):
    """The figures of a run. Times are means over the last six rounds.

    The server has one thread and two in turn, which changes no byte. Clients have one.
    """

    server_seconds: float
    threaded_seconds: float
    client_seconds: float
    stored_bytes: int
    bytes_up: int
    bytes_down: int
    accuracy: float


def measure_load(
    fleet: SampledFleet, seed: int, *, compressed: bool, replays: bool = False
) -> Load:
    """Train with plain Flower or with the defaults, in this process."""
    task = Task(
        model=partial(build_mlp, 784, *fleet.hidden_widths, 10),
        optimizer=lambda parameters, _: torch.optim.Adam(parameters, 5e-4, fused=True),
        num_samples=20_000,
        num_clients=fleet.num_clients,
        clients_per_round=fleet.cohort,
        num_rounds=fleet.num_rounds,
        local_steps=8,
    )
    federation = Federation(task, seed)
    model = federation.model
    client_seconds = list[float]()

    def time_client(message: Message, context: Context, call_next: Any) -> Message:
        begin, threads = time.perf_counter(), torch.get_num_threads()
        torch.set_num_threads(1)
        reply = call_next(message, context)
        torch.set_num_threads(threads)
        client_seconds.append(time.perf_counter() - begin)
        return reply

    app = ClientApp(mods=[time_client, *([CompressionMod()] if compressed else [])])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        client = int(context.node_config["partition-id"])
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        federation.train(model, client, message.content["config"]["server-round"])
        metrics = MetricRecord({"num-examples": federation.count_examples(client)})
        content = {"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    strategy: Any = FedAvg(fraction_evaluate=0.0)
    pair_sampling(strategy, federation)
    if compressed:
        strategy = Compressed(strategy, seed=seed, replays=replays)
    seconds, stored_bytes, scores = [], [0], []
    begin = 0.0

    def end_round(round_: int, arrays: ArrayRecord) -> None:
        nonlocal begin
        torch.set_num_threads(1)
        if round_ > max(fleet.num_rounds - 6, 0):
            on_server = time.perf_counter() - begin - sum(client_seconds)
            seconds.append((on_server, sum(client_seconds) / fleet.cohort))
        if compressed:
            store = strategy._current_run.state.downlink.server.store
            stored_bytes.append(store.ram_bytes + store.disk_bytes)
        if federation.is_scored(round_):
            model.load_state_dict(arrays.to_torch_state_dict())
            scores.append(federation.score(model))
        client_seconds.clear()
        torch.set_num_threads(1 + (fleet.num_rounds - round_) % 2)
        begin = time.perf_counter()

    grid = LoopbackGrid(app, fleet.num_clients, raise_errors=True)
    initial = ArrayRecord(model.state_dict())
    gc.freeze()  # Flower collects garbage with every message
    strategy.start(grid, initial, fleet.num_rounds, evaluate_fn=end_round)
    gc.unfreeze()
    sizes = max(stored_bytes), grid.bytes_up, grid.bytes_down
    server, client = zip(*reversed(seconds), strict=True)
    times = fmean(server[1::2]), fmean(server[::2]), fmean(client)
    return Load(*times, *sizes, fmean(scores))


def measure_load_in(
    checkout: Path, fleet: SampledFleet, seed: int, **options: bool
) -> Load:
    """Call `measure_load` with the library of a checkout."""
    command = [sys.executable, "-P", __file__, json.dumps([fleet, seed, options])]
    variables = os.environ | {
        "PYTHONPATH": str(checkout),
        "OMP_NUM_THREADS": "1",
    }
    output = subprocess.check_output(command, env=variables)
    return Load(*json.loads(output.splitlines()[-1]))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    fields, seed, options = json.loads(sys.argv[1])
    print(json.dumps(measure_load(SampledFleet(*fields), seed, **options)))
