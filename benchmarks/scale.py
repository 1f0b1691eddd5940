"""Time, server RAM and compression ratios with many clients, beside plain Flower.

By default, in each of six rounds, 50 clients train an MLP of 101,770 parameters.

``python -m benchmarks.scale ray 100 1000`` runs ``python -m simulations`` on
Fashion-MNIST. Times are wall-clock times, so the machine must be idle. The RAM is the
peak of Flower's simulation process, which also holds the Contexts of all clients.

``python -m benchmarks.scale loopback 1000 10000`` runs all clients in the server's
process. They add noise instead of training, so no dataset limits their number. Times
are CPU times outside the ClientApp, and the RAM excludes the clients' Contexts.
"""

import argparse
import logging
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.runner.flower import SERVER_PROCESS
from simulations.runner.parallel import process_context
from simulations.storage.results import RunFolder

#: Flags of ``python -m simulations``. ``identity`` has the protocol but no compressor.
VARIANTS = {
    "plain": ("--uplink", "none"),
    "compressed": (),
    "seed": ("--initial-model", "seed"),
    "identity": ("--uplink", "identity()"),
}
_TASK = (
    "--dataset fashion-mnist --model mlp --fraction-evaluate 0 --alpha 0.3 "
    "--local-epochs 1"
)
_SHAPES = ((128, 784), (128,), (10, 128), (10,))
_POLL_SECONDS = 0.5


class Measurement(NamedTuple):
    """The figures of one run; a later round is the median of those after round 1."""

    total_seconds: float
    seconds_to_first_round: float
    later_round_seconds: float
    server_megabytes: float
    uplink_ratio: float
    downlink_ratio: float
    reference_megabytes: float = math.nan  # the peak; only on the loopback engine


def measure_on_ray(
    num_clients: int, variant: str, cohort: int, num_rounds: int
) -> Measurement:
    """Run the repository's app with Flower's simulation runtime."""
    with tempfile.TemporaryDirectory() as out:
        command = [
            *(sys.executable, "-m", "simulations", *_TASK.split(), *VARIANTS[variant]),
            *("--num-clients", str(num_clients), "--out", out, "--name", "run"),
            *("--fraction-train", str(cohort / num_clients)),
            *("--num-rounds", str(num_rounds)),
        ]
        folder = RunFolder(Path(out, "run"))
        begin, first, peak = time.monotonic(), 0.0, 0
        with psutil.Popen(command, stdout=subprocess.DEVNULL) as process:
            while process.poll() is None:
                time.sleep(_POLL_SECONDS)
                peak = max(peak, _read_server_ram(process))
                if not first and len(folder.read_rounds()) > 1:  # after round 0
                    first = time.monotonic() - begin
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, command)
        total, rounds = time.monotonic() - begin, folder.read_rounds()
    later = float(np.median([entry["seconds"] for entry in rounds[2:]]))
    return Measurement(total, first, later, peak / 1e6, *_compute_ratios(rounds))


def _read_server_ram(runner: psutil.Process) -> int:
    """Return the resident bytes of the ServerApp's process; 0 if it is not running."""
    with suppress(psutil.Error):
        for child in runner.children(recursive=True):
            if SERVER_PROCESS in " ".join(child.cmdline()):
                return int(child.memory_info().rss)
    return 0


def _compute_ratios(rounds: Sequence[Mapping[str, float]]) -> tuple[float, float]:
    """Return the compression ratios of the uplink and the downlink."""
    up, down = (
        sum(entry[f"{key}_dense"] for entry in rounds) / sum(e[key] for e in rounds)
        for key in ("bytes_up", "bytes_down")
    )
    return up, down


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


def measure_on_loopback(
    num_clients: int, variant: str, cohort: int, num_rounds: int
) -> Measurement:
    """Run synthetic clients in this process, plain or with the default compression."""
    app = TimedApp(mods=[] if variant == "plain" else [CompressionMod()])
    app.train()(add_noise)
    grid = LoopbackGrid(app, num_clients, raise_errors=True)
    inner = FedAvg(cohort / num_clients, fraction_evaluate=0.0)
    compressed = None if variant == "plain" else Compressed(inner, seed=0)
    rng = np.random.default_rng(0)
    initial = ArrayRecord([0.03 * rng.standard_normal(s, np.float32) for s in _SHAPES])
    times, sizes = list[float](), list[int]()
    stored = [0]

    def record(server_round: int, arrays: ArrayRecord) -> None:
        times.append(time.process_time() - app.seconds)
        states = (c.state.array_records.values() for c in grid.contexts.values())
        of_clients = sum(r.count_bytes() for records in states for r in records)
        sizes.append(psutil.Process().memory_info().rss - of_clients)
        if compressed and compressed._current_run:
            store = compressed._current_run.state.downlink.server.store
            stored.append(store.ram_bytes + store.disk_bytes)

    (compressed or inner).start(grid, initial, num_rounds, evaluate_fn=record)
    first, *later = np.diff(times).tolist()
    ratios = _compute_ratios(compressed.ledger.rounds()) if compressed else (1.0, 1.0)
    total = first + sum(later)
    return Measurement(
        total,
        first,
        float(np.median(later)),
        max(sizes) / 1e6,
        *ratios,
        max(stored) / 1e6,
    )


def _measure_in_new_process(
    num_clients: int, variant: str, cohort: int, num_rounds: int
) -> Measurement:
    """Run `measure_on_loopback` in a process that no earlier run has grown."""
    context = process_context("clients", "strategies")
    with context.Pool(1, logging.disable, (logging.WARNING,)) as pool:
        return pool.apply(
            measure_on_loopback, (num_clients, variant, cohort, num_rounds)
        )


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a table with the medians of repeated runs, whose variants alternate."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("engine", choices=("ray", "loopback"))
    parser.add_argument("num_clients", type=int, nargs="+")
    parser.add_argument(
        "--variants", nargs="+", choices=VARIANTS, default=["plain", "compressed"]
    )
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--cohort", type=int, default=50, help="clients per round")
    parser.add_argument("--rounds", type=int, default=6)
    args = parser.parse_args(arguments)
    if min(args.num_clients) < args.cohort or args.repeats < 1:
        parser.error(f"expected at least {args.cohort} clients and one repeat")
    if args.engine == "loopback" and set(args.variants) - {"plain", "compressed"}:
        parser.error("the loopback engine has only the variants plain and compressed")
    measure = measure_on_ray if args.engine == "ray" else _measure_in_new_process
    print(
        "| Clients | Run | Whole run (s) | Until round 1 ends (s) | Later round (s) "
        "| Server RAM (MB) | Uplink ratio | Downlink ratio | References (MB) |\n"
        + "|---" * 9
        + "|"
    )
    for num_clients in args.num_clients:
        runs = [
            [
                measure(num_clients, variant, args.cohort, args.rounds)
                for variant in args.variants
            ]
            for _ in range(args.repeats)
        ]
        for variant, row in zip(args.variants, np.median(runs, axis=0), strict=True):
            cells = "{:.1f} | {:.1f} | {:.2f} | {:.0f} | {:.1f}x | {:.1f}x".format(*row)
            print(
                f"| {num_clients:,} | {variant} | {cells} | {row[-1]:.1f} |", flush=True
            )


if __name__ == "__main__":
    main()
