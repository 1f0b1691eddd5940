"""Server time and memory per round, by the number of clients.

Run ``python -m benchmarks.scale 1000 10000``. All clients share the server's process.
They do not train: each adds noise to a model of the size of the app's ``mlp``. The
server's time is the CPU time of the process outside the ClientApp, so it includes the
serialization of messages by the loopback grid. Its memory is that of the process, less
the clients' state.
"""

from __future__ import annotations

import argparse
import logging
import time

import numpy as np
import psutil
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from clients import CompressionMod
from fl_lowrank.testing import LoopbackGrid
from simulations.runner.parallel import process_context
from strategies import Compressed

_SHAPES = ((128, 784), (128,), (10, 128), (10,))


class TimedApp(ClientApp):
    """A ClientApp that adds up its CPU time in `seconds`."""

    seconds = 0.0

    def __call__(self, message: Message, context: Context) -> Message:
        """Handle a message."""
        start = time.process_time()
        try:
            return super().__call__(message, context)
        finally:
            self.seconds += time.process_time() - start


def add_noise(message: Message, context: Context) -> Message:
    """Reply with the received model plus Gaussian noise."""
    rng = np.random.default_rng(context.node_id)
    arrays = message.content.array_records["arrays"].to_numpy_ndarrays()
    noisy = [x + 1e-3 * rng.standard_normal(x.shape, np.float32) for x in arrays]
    content = RecordDict(
        {"arrays": ArrayRecord(noisy), "metrics": MetricRecord({"num-examples": 1})}
    )
    return Message(content, reply_to=message)


def measure(num_clients: int, per_round: int, num_rounds: int, *, plain: bool) -> str:
    """Run one federation, and return its row of the table."""
    app = TimedApp(mods=[] if plain else [CompressionMod()])
    app.train()(add_noise)
    process = psutil.Process()
    grid = LoopbackGrid(app, num_clients, raise_errors=True)
    inner = FedAvg(fraction_train=per_round / num_clients, fraction_evaluate=0.0)
    rng = np.random.default_rng(0)
    initial = ArrayRecord([0.03 * rng.standard_normal(s, np.float32) for s in _SHAPES])
    times, megabytes = list[float](), list[float]()

    def record(server_round: int, arrays: ArrayRecord) -> None:
        times.append(time.process_time() - app.seconds)
        states = (c.state.array_records.values() for c in grid.contexts.values())
        of_clients = sum(r.count_bytes() for records in states for r in records)
        megabytes.append((process.memory_info().rss - of_clients) / 1e6)

    strategy = inner if plain else Compressed(inner)
    strategy.start(grid, initial, num_rounds=num_rounds, evaluate_fn=record)
    first, *later = np.diff(times)
    num_requests = sum(m.direction == "down" for m in grid.messages)
    return (
        f"| {num_clients} | {'plain' if plain else 'compressed'} | {num_requests} | "
        f"{first:.2f} | {np.median(later):.2f} | {max(megabytes):.0f} |"
    )


def main() -> None:
    """Print one row for each number of clients, each measured in a new process."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("num_clients", type=int, nargs="+")
    parser.add_argument("--per-round", type=int, default=50)
    parser.add_argument("--num-rounds", type=int, default=3)
    found = parser.parse_args()
    print("| Clients | Run | Requests | Round 1 (s) | Later (s) | Memory (MB) |")
    print("|---|---|---|---|---|---|")
    context = process_context("clients", "strategies")
    for num_clients in found.num_clients:
        for plain in (True, False):
            with context.Pool(1, logging.disable, (logging.WARNING,)) as pool:
                size = num_clients, found.per_round, max(found.num_rounds, 2)
                print(pool.apply(measure, size, {"plain": plain}), flush=True)


if __name__ == "__main__":
    main()
