"""How close ``fl-lowrank simulate --uplink-bytes`` comes to its target.

``python -m benchmarks.equal_bytes`` fits six methods to two sizes on three small tasks,
and prints by how much the mean message of each whole run misses its target. For a row
that was corrected, each earlier miss precedes an arrow. The command fails if a row ends
more than 5% off. A size that a method cannot reach is no failure.
"""

import argparse
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from fl_lowrank.compare.equal_bytes.fitting import RowFit
from fl_lowrank.tools.fitting.fit import TOLERANCE
from simulations.storage.fits import read_fits
from simulations.storage.results import RunFolder, compute_message_bytes

_PAGE = Path(__file__).parents[1] / "docs" / "how-to" / "custom-compressors.md"
METHODS = {
    "top-k": "topk(fraction=?)",
    "rand-k": "shrunk(inner=randk(fraction=?))",
    "sparse dithering": "sparse_dithering(nu=?)",
    "importance": "md_weighted_greedy(fraction=?, limit=1.0, steps=2) >> natural()",
    "auto": "auto",
    "the manual's peaks": "peaks(part=?)",
}
#: Each task's flags, and its sizes: about 0.5 and 2 bits for each parameter.
TASKS = {
    "digits": (
        "--model digits-cnn-bn --num-clients 5 --num-rounds 20 --local-steps 4",
        ("4kB", "14kB"),
    ),
    "fashion": (
        "--dataset fashion-mnist --model mlp --train-samples 3000 --num-clients 10 "
        "--fraction-train 0.4 --num-rounds 30 --local-steps 5 --lr 0.05",
        ("6kB", "25kB"),
    ),
    "text": (
        "--dataset dialogues --model transformer --partition iid --optimizer adamw "
        "--num-clients 3 --num-rounds 12 --local-steps 2 --batch-size 4",
        ("7kB", "28kB"),
    ),
}
_COMMON = (
    "--engine loopback --num-jobs 1 --downlink none --fraction-evaluate 0 "
    "--evaluate-every 100"
)


def run_task(task: str, seeds: int, out: Path) -> Path:
    """Run all rows of a task that `out` lacks, and return its result folder."""
    source = re.search(r"# my_package.py\n(.*?)```", _PAGE.read_text("utf-8"), re.S)
    assert source is not None
    (out / "my_package.py").write_text(source[1], encoding="utf-8")
    flags, sizes = TASKS[task]
    words = shlex.split(f"{flags} {_COMMON} --seeds {seeds} --name {task} --resume")
    words += "--out", str(out), "--import", str(out / "my_package.py")
    words += (word for size in sizes for word in ("--uplink-bytes", size))
    words += (word for spec in METHODS.values() for word in ("--uplink", spec))
    command = [sys.executable, "-m", "fl_lowrank", "simulate", *words]
    with (out / f"{task}.log").open("w") as log:
        subprocess.run(command, stdout=log, check=True)
    return out / task


def list_misses(root: Path, row: str, fit: RowFit) -> list[float]:
    """Return the relative miss of each attempt of a row."""
    attempts = [*sorted(root.glob(f"replaced/*/{row}")), root / row]
    runs = ([RunFolder(x).read_rounds() for x in a.glob("seed-*")] for a in attempts)
    return [compute_message_bytes(rounds) / fit.target - 1 for rounds in runs]


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table, and return 1 if a row has missed its size."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.equal_bytes",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--task", action="append", choices=TASKS, help="run only this task"
    )
    parser.add_argument(
        "--seeds", type=int, default=1, help="number of seeds (default: %(default)s)"
    )
    parser.add_argument(
        "--out", type=Path, help="folder that keeps the runs (default: a temporary one)"
    )
    options = parser.parse_args(arguments)
    table = Table("Task", "Size", *METHODS, title="Miss of the mean message")
    worst = 0.0
    with tempfile.TemporaryDirectory() as temporary:
        out = (options.out or Path(temporary)).resolve()
        out.mkdir(parents=True, exist_ok=True)
        for task in options.task or TASKS:
            root = run_task(task, options.seeds, out)
            cells: dict[float, dict[str, str]] = {}
            for row, fit in read_fits(root).items():
                text = "out of range"
                if fit.spec:
                    misses = list_misses(root, row, fit)
                    worst = max(worst, abs(misses[-1]))
                    text = " → ".join(f"{miss:+.1%}" for miss in misses)
                cells.setdefault(fit.target, {})[fit.method] = text
            for size, by_method in cells.items():
                table.add_row(task, f"{size / 1000:g} kB", *by_method.values())
    Console().print(table)
    return int(worst > TOLERANCE)


if __name__ == "__main__":
    raise SystemExit(main())
