"""Time the rounds of ``cifar-resnet`` on Ray, with plain Flower and with the default.

All other arguments go to ``fl-lowrank simulate``, as in ``--local-steps 1``. A time is
the median of the later half of the rounds, without the last one, which evaluates. The
server's time is that in which no client works. With ``--resume-after``, the default's
run stops after that round, and is then resumed.
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.round_time import ROOT
from simulations.storage.results import Round, RunFolder

_ROWS = {"plain Flower": ("--uplink", "none"), "default": ()}


def run_rounds(flags: Sequence[str], stops: Sequence[int]) -> list[Round]:
    """Run the experiment up to each of the ``stops``, and return its rounds."""
    with tempfile.TemporaryDirectory() as out:
        command = [sys.executable, "-m", "simulations", "--out", out, "--name", "run"]
        flags = [
            "cifar-resnet",
            "--only",
            "default",
            "--evaluate-every",
            "9999",
            *flags,
        ]
        for stop in stops:
            words = [*command, *flags, "--num-rounds", str(stop)]
            subprocess.run(words, cwd=ROOT, stdout=sys.stderr, check=True)
            flags = ["--resume"]
        return RunFolder(Path(out, "run")).read_rounds()[1:]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a row for each run."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--num-rounds", type=int, default=30)
    parser.add_argument("--resume-after", type=int, metavar="ROUND")
    args, flags = parser.parse_known_args(arguments)
    print("| Run | Round (s) | Server (s) | Traffic (MB) |\n" + "|---" * 4 + "|")
    for name, own in _ROWS.items():
        stops = [args.resume_after] if args.resume_after and not own else []
        rounds = run_rounds([*flags, *own], [*stops, args.num_rounds])
        later = rounds[len(rounds) // 2 : -1]
        seconds = median(x["seconds"] for x in later)
        server = median(x["seconds"] - x["waiting_seconds"] for x in later)
        size = median(x["bytes_up"] + x["bytes_down"] for x in later)
        print(
            f"| {name} | {seconds:.1f} | {server:.1f} | {size / 1e6:.0f} |", flush=True
        )


if __name__ == "__main__":
    main()
