"""The cost of clients' error-feedback state: time per round, RAM and disk space.

``python -m benchmarks.memory`` trains the CNN with 1,474,550 parameters for one local
epoch (600 images, batch size 32) over the loopback grid. It alternates between three
setups: without the mod, with the residual in the Context, and with the residual in a
durable file. The client time is that of the ClientApp alone. The round time, to which
the targets apply, also includes the server and the handling of messages, which
compression makes cheaper. Both are median wall-clock times, so use an idle machine, and
pass a ``--folder`` on the disk that you want to measure.

``python -m benchmarks.memory --clients 1000`` simulates that many clients,
``--sampled`` per round, until each has participated once. It reports the process's peak
RAM (resident set), the disk usage and the time per round. ``--home context`` keeps the
residuals in the Context, for comparison with the default for a model of this size.

The exit code is 1 if a target is missed.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import FedAvg, Strategy
from rich.console import Console
from rich.table import Table

from benchmarks.apps.cnn_client import LR, cnn_app, cnn_arrays
from benchmarks.tools.peak_memory import measure_peak_bytes
from fl_lowrank.clients import CompressionMod, ContextHome, FileHome
from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

UPLINK, FEEDBACK = "topk(fraction=0.01) >> natural()", "ef"
#: Maximum round time, relative to a round without the mod.
TARGETS = {"in the Context": 1.05, "in a durable file": 1.15}
MAX_GIBIBYTES = 12.0
_PLAIN = "without the mod"

type Seconds = tuple[float, float]  # of the client, and of the round


def fed_avg() -> FedAvg:
    """Create a strategy that trains on all connected nodes."""
    return FedAvg(
        fraction_evaluate=0.0,
        min_train_nodes=1,
        min_evaluate_nodes=1,
        min_available_nodes=1,
    )


def train(
    strategy: Strategy,
    grid: LoopbackGrid,
    num_rounds: int,
    after_round: Callable[[int], None] = lambda round_: None,
) -> list[float]:
    """Run the strategy, and return the seconds of each round."""
    ends: list[float] = []

    def at_round_end(round_: int, arrays: ArrayRecord) -> None:
        del arrays
        ends.append(time.perf_counter())
        after_round(round_)

    strategy.start(
        grid,
        cnn_arrays(),
        num_rounds=num_rounds,
        train_config=ConfigRecord({"lr": LR}),
        evaluate_fn=at_round_end,
    )
    return [after - before for before, after in pairwise(ends)]


def measure(folder: Path, num_images: int, turns: int) -> dict[str, Seconds]:
    """Return the median client and round seconds for each storage backend."""
    mods = {
        _PLAIN: None,
        "in the Context": CompressionMod(memory=ContextHome()),
        "in a durable file": CompressionMod(memory=FileHome(folder)),
    }
    of_client: dict[str, list[float]] = {name: [] for name in mods}
    of_round: dict[str, list[float]] = {name: [] for name in mods}
    for _ in range(turns):
        for name, mod in mods.items():
            app = cnn_app([] if mod is None else [mod], num_images)
            strategy = fed_avg() if mod is None else compressed()
            rounds = train(strategy, LoopbackGrid(app, 1), 4)
            # Skip the first round, which has no residual yet.
            of_client[name] += app.seconds[1:]
            of_round[name] += rounds[1:]
    return {
        name: (statistics.median(of_client[name]), statistics.median(of_round[name]))
        for name in mods
    }


def compressed() -> Compressed:
    """Create the compressing strategy."""
    return Compressed(fed_avg(), UPLINK, FEEDBACK, downlink=None, seed=0)


def compare(found: dict[str, Seconds], console: Console) -> list[str]:
    """Print the times, and return a description of each missed target."""
    table = Table(title="CNN, one local epoch, one client")
    table.add_column("Residual")
    for column in ("Client (s)", "Relative", "Round (s)", "Relative", "Target"):
        table.add_column(column, justify="right")
    faults = []
    for name, seconds in found.items():
        ratios = [s / plain for s, plain in zip(seconds, found[_PLAIN], strict=True)]
        target = TARGETS.get(name)
        table.add_row(
            name,
            *(f"{x:.3f}" for pair in zip(seconds, ratios, strict=True) for x in pair),
            "" if target is None else f"{target:.2f}",
        )
        _, of_round = ratios
        if target is not None and of_round > target:
            faults.append(
                f"residual {name}: {of_round:.3f} times the round time without the mod"
            )
    console.print(table)
    return faults


@dataclass(frozen=True)
class Simulated:
    """Time, RAM and disk usage of a simulation with many clients."""

    num_clients: int
    num_rounds: int
    round_seconds: float
    before_gibibytes: float
    peak_gibibytes: float
    num_files: int
    disk_gibibytes: float


def simulate(
    home: str, num_clients: int, sampled: int, num_images: int, folder: Path
) -> Simulated:
    """Simulate many clients, each of which participates once.

    ``folder`` becomes the process's temporary folder.
    """
    os.environ["TMPDIR"] = str(folder)
    mod = (
        CompressionMod(memory=ContextHome()) if home == "context" else CompressionMod()
    )
    app = cnn_app([mod], num_images)
    grid = LoopbackGrid(app, num_clients)
    starts = range(0, num_clients, sampled)
    groups = [set(grid.node_ids[i : i + sampled]) for i in starts]

    def connect(round_: int) -> None:
        if round_ < len(groups):  # connect only the next round's clients
            grid.offline = set(grid.node_ids) - groups[round_]

    connect(0)
    before = _peak_gibibytes()
    strategy = compressed()  # the clients' files are removed with it
    seconds = train(strategy, grid, len(groups), connect)
    if len(app.seconds) != num_clients:
        raise RuntimeError(f"{len(app.seconds)} of {num_clients} clients participated")
    files = list(folder.glob("*/*/*.memory/*.full"))
    return Simulated(
        num_clients,
        len(groups),
        statistics.mean(seconds),
        before,
        _peak_gibibytes(),
        len(files),
        sum(f.stat().st_size for f in files) / 2**30,
    )


def _peak_gibibytes() -> float:
    return measure_peak_bytes() / 2**30


def describe(found: Simulated, console: Console) -> list[str]:
    """Print a simulation's resource usage, and return any missed target."""
    title = f"{found.num_clients} clients, each once, in {found.num_rounds} rounds"
    table = Table(title=title)
    for column in (
        "Seconds\nper round",
        "RAM before\n(GiB)",
        "Peak RAM\n(GiB)",
        "Target\n(GiB)",
        "State\nfiles",
        "Disk\n(GiB)",
    ):
        table.add_column(column, justify="right")
    table.add_row(
        f"{found.round_seconds:.2f}",
        f"{found.before_gibibytes:.2f}",
        f"{found.peak_gibibytes:.2f}",
        f"{MAX_GIBIBYTES:.0f}",
        str(found.num_files),
        f"{found.disk_gibibytes:.2f}",
    )
    console.print(table)
    if found.peak_gibibytes <= MAX_GIBIBYTES:
        return []
    return [f"{found.peak_gibibytes:.1f} GiB of RAM"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.memory",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--clients",
        type=int,
        default=0,
        help="simulate this many clients, and measure RAM and disk usage",
    )
    parser.add_argument(
        "--sampled", type=int, default=20, help="clients per round, with --clients"
    )
    parser.add_argument(
        "--home",
        choices=("auto", "context"),
        default="auto",
        help="storage backend of the residuals, with --clients",
    )
    parser.add_argument(
        "--images",
        type=int,
        help="training images per client (default: 600, or 32 with --clients)",
    )
    parser.add_argument(
        "--turns",
        type=int,
        default=5,
        help="number of repetitions, each with three measured rounds",
    )
    parser.add_argument(
        "--folder", type=Path, help="folder for the state files, on the disk to measure"
    )
    options = parser.parse_args(arguments)
    console = Console(width=None if sys.stdout.isatty() else 100)
    with quiet(), tempfile.TemporaryDirectory(dir=options.folder) as name:
        if options.clients:
            many = (options.clients, options.sampled, options.images or 32)
            faults = describe(simulate(options.home, *many, Path(name)), console)
        else:
            found = measure(Path(name), options.images or 600, options.turns)
            faults = compare(found, console)
    for fault in faults:
        console.print(f"[red]missed its target:[/red] {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
