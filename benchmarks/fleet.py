"""Downlink bytes, server time and stored models when clients miss rounds.

``python -m benchmarks.fleet sampled`` samples 95 of 100, 20 of 60 and 100 of 1,000
clients, with and without replays. ``python -m benchmarks.fleet returning`` connects six
of 60 devices in each round, with and without ``FL_LOWRANK_REFERENCE_BYTES``.

Each client trains an MLP of 26,122 parameters on 64 digits, in the server's process.
The time is the CPU time outside the ClientApp. The stored models are the largest size
of the checkpoint's references, as a multiple of the model's size.

``python -m benchmarks.fleet small`` and ``large`` time the server for 0.1 and 5.8
million weights, with all clients and with sampled ones, beside plain Flower. These are
wall times per round, in the last six of 15 rounds, so they need idle cores. The server
has one thread and two in turn. A client has one, and its time includes its training.
"""

import argparse
import gc
import logging
import os
import random
import shutil
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg
from torch import nn
from torch.nn.functional import cross_entropy

from benchmarks.round_time import ROOT, unpack_checkouts
from benchmarks.scale import TimedApp
from benchmarks.tasks import sampling
from benchmarks.tools.server_load import Load, SampledFleet, measure_load_in
from fl_lowrank.clients import CompressionMod
from fl_lowrank.downlink.store import DEFAULT_MAX_BYTES, MAX_BYTES_VARIABLE
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.data.digits import load_digits


class Fleet(NamedTuple):
    """A federation. If its clients ``disconnect``, only those that train are online."""

    cohort: int
    num_clients: int
    num_rounds: int
    disconnect: bool = False


class Variant(NamedTuple):
    """Arguments of `Compressed`, and environment variables of the server."""

    settings: dict[str, Any]
    environment: dict[str, str]


class Measurement(NamedTuple):
    """The figures of one run; only a fleet that disconnects has a checkpoint."""

    bytes_down: int
    downlink_ratio: float
    server_seconds: float
    stored_models: float
    num_replies: int
    test_loss: float


FLEETS = {
    "sampled": [Fleet(95, 100, 12), Fleet(20, 60, 20), Fleet(100, 1000, 12)],
    "returning": [Fleet(6, 60, 60, disconnect=True)],
}
TIMED_FLEETS = {
    "small": [SampledFleet(10, 10, (128,)), SampledFleet(100, 1000, (128,))],
    "large": [SampledFleet(8, 8, (2048, 2048)), SampledFleet(8, 24, (2048, 2048))],
}
VARIANTS = {
    "default": Variant({}, {}),
    "replays": Variant({"replays": True}, {}),
    "byte-limit": Variant({}, {MAX_BYTES_VARIABLE: str(DEFAULT_MAX_BYTES)}),
}
_USUAL_VARIANTS = {
    "sampled": ["default", "replays"],
    "returning": ["default", "byte-limit"],
}


class _Task:
    """The digits, and one module into which all clients load their models."""

    def __init__(self, seed: int) -> None:
        self.digits = load_digits()
        with torch.random.fork_rng(devices=()):
            torch.manual_seed(seed)
            self.module = nn.Sequential(
                nn.Flatten(),
                *(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU()),
                nn.Linear(128, 10),
            )

    def train(self, message: Message, context: Context) -> Message:
        arrays = message.content.array_records["arrays"]
        self.module.load_state_dict(arrays.to_torch_state_dict())
        inputs, labels = self.digits.train_x, self.digits.train_y
        own = random.Random(context.node_id).sample(range(len(labels)), 64)
        optimizer = torch.optim.SGD(self.module.parameters(), lr=0.1)
        for batch in torch.tensor(own).view(-1, 16):
            optimizer.zero_grad()
            loss = cross_entropy(self.module(inputs[batch]), labels[batch])
            torch.autograd.backward(loss)
            optimizer.step()
        content = RecordDict({"arrays": ArrayRecord(self.module.state_dict())})
        content["metrics"] = MetricRecord({"num-examples": len(own)})
        return Message(content, reply_to=message)

    def compute_test_loss(self, arrays: ArrayRecord) -> float:
        self.module.load_state_dict(arrays.to_torch_state_dict())
        return cross_entropy(self.module(self.digits.test_x), self.digits.test_y).item()


def measure(fleet: Fleet, variant: Variant, seed: int = 0) -> Measurement:
    """Train with FedAvg and the default compressors."""
    task = _Task(seed)
    initial = ArrayRecord(task.module.state_dict())
    app = TimedApp(mods=[CompressionMod()])
    app.train()(task.train)
    grid = LoopbackGrid(app, fleet.num_clients, seed=seed, raise_errors=True)
    fraction = 1.0 if fleet.disconnect else fleet.cohort / fleet.num_clients
    inner = FedAvg(fraction, fraction_evaluate=0.0, min_train_nodes=fleet.cohort)
    stored_bytes = [0]

    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.dict(os.environ, variant.environment),
    ):

        def end_round(round_: int, arrays: ArrayRecord) -> None:
            if fleet.disconnect:
                files = Path(folder, "run.references").glob("*")
                stored_bytes.append(sum(path.stat().st_size for path in files))
                rng = random.Random(f"{seed}/{round_}")
                online = rng.sample(grid.node_ids, fleet.cohort)
                grid.offline = set(grid.node_ids).difference(online)

        end_round(0, initial)  # so that the server never sees all devices at once
        path = Path(folder, "run") if fleet.disconnect else None
        strategy = Compressed(inner, checkpoint=path, seed=seed, **variant.settings)
        begin = time.process_time()
        result = strategy.start(grid, initial, fleet.num_rounds, evaluate_fn=end_round)
        seconds = time.process_time() - begin - app.seconds

    sent, dense, num_replies = (
        sum(int(entry[key]) for entry in strategy.ledger.rounds())
        for key in ("bytes_down", "bytes_down_dense", "num_replies")
    )
    models = max(stored_bytes) / initial.count_bytes()
    loss = task.compute_test_loss(result.arrays)
    return Measurement(sent, dense / sent, seconds, models, num_replies, loss)


def _print_loads(fleets: Sequence[SampledFleet], seed: int, commit: str | None) -> None:
    """Print a row for plain Flower, each checkout and replays, per fleet."""
    print(
        "| Clients | Library | Server (s) | With two threads (s) | Client (s) "
        "| Stored (MB) | Uplink ratio | Downlink ratio | Total ratio | Accuracy |\n"
        + "|---" * 10
        + "|"
    )
    with unpack_checkouts(commit) as checkouts:
        if commit:
            tasks = checkouts[commit] / "benchmarks" / "tasks"
            tasks.mkdir(exist_ok=True)
            shutil.copy(sampling.__file__, tasks)
        for fleet in fleets:
            plain = measure_load_in(ROOT, fleet, seed, compressed=False)
            _print_load(fleet, "plain Flower", plain, plain)
            for label, folder in checkouts.items():
                found = measure_load_in(folder, fleet, seed, compressed=True)
                _print_load(fleet, label, found, plain)
            if fleet.cohort < fleet.num_clients:
                own = measure_load_in(ROOT, fleet, seed, compressed=True, replays=True)
                _print_load(fleet, "replays=True", own, plain)


def _print_load(fleet: SampledFleet, label: str, found: Load, plain: Load) -> None:
    total = (plain.bytes_up + plain.bytes_down) / (found.bytes_up + found.bytes_down)
    print(
        f"| {fleet.cohort} of {fleet.num_clients:,} | {label} "
        f"| {found.server_seconds:.2f} | {found.threaded_seconds:.2f} "
        f"| {found.client_seconds:.2f} "
        f"| {found.stored_bytes / 1e6:.0f} | {plain.bytes_up / found.bytes_up:.1f}x "
        f"| {plain.bytes_down / found.bytes_down:.1f}x | {total:.1f}x "
        f"| {found.accuracy:.2f}% |",
        flush=True,
    )


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a table with one row for each fleet and variant."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("fleets", choices=[*FLEETS, *TIMED_FLEETS])
    parser.add_argument("--variants", nargs="+", choices=VARIANTS)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--against", metavar="COMMIT", help="for small and large")
    args = parser.parse_args(arguments)
    if args.fleets in TIMED_FLEETS:
        if args.variants:
            parser.error(f"{args.fleets} has no variants; remove --variants")
        _print_loads(TIMED_FLEETS[args.fleets], args.seed, args.against)
        return
    if args.against:
        parser.error(f"{args.fleets} measures only this checkout; remove --against")
    logging.disable(logging.WARNING)
    measure(Fleet(2, 2, 2), VARIANTS["default"])  # imports what later runs need
    gc.freeze()  # Flower collects garbage with every message
    print(
        "| Clients | Variant | Downlink (MB) | Downlink ratio | Server (s) "
        "| Stored models | Replies | Test loss |\n" + "|---" * 8 + "|"
    )
    for fleet in FLEETS[args.fleets]:
        for name in args.variants or _USUAL_VARIANTS[args.fleets]:
            found = measure(fleet, VARIANTS[name], args.seed)
            stored = f"{found.stored_models:.1f}" if fleet.disconnect else ""
            print(
                f"| {fleet.cohort} of {fleet.num_clients:,} | {name} "
                f"| {found.bytes_down / 1e6:.2f} | {found.downlink_ratio:.1f}x "
                f"| {found.server_seconds:.1f} | {stored} | {found.num_replies} "
                f"| {found.test_loss:.3f} |",
                flush=True,
            )
    gc.unfreeze()


if __name__ == "__main__":
    main()
