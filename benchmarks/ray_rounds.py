"""Time the rounds of ``cifar-resnet`` on Ray, with plain Flower and with the default.

All other arguments go to ``fl-lowrank simulate``, as in ``--local-steps 1``. A time is
the median of the later half of the rounds, without the last one, which evaluates. The
server's time is that in which no client works. With ``--resume-after``, the default's
run is interrupted after that round, and is then resumed.
"""

import argparse
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.round_time import ROOT
from simulations.experiments import CIFAR_RESNET
from simulations.storage.results import Round, RunFolder

_DEFAULT = ["cifar-resnet", "--only", "default"]
#: The experiment has no such row, so its task is spelled out.
_PLAIN = [f"--{key}={value}" for key, value in CIFAR_RESNET.common.items()]
_PLAIN += [f"--num-clients={CIFAR_RESNET.num_clients}", "--uplink=none"]


def run_rounds(flags: Sequence[str], resume_after: int = 0) -> list[Round]:
    """Simulate a task, perhaps with Ctrl-C and a resume, and return its rounds."""
    options: dict[str, Any] = {"cwd": ROOT, "stdout": sys.stderr}
    with tempfile.TemporaryDirectory() as out:
        command = [sys.executable, "-m", "simulations", "--out", out, "--name", "run"]
        folder = RunFolder(Path(out, "run"))
        if resume_after:
            with subprocess.Popen([*command, *flags], **options) as process:
                while (
                    process.poll() is None and len(folder.read_rounds()) <= resume_after
                ):
                    time.sleep(1.0)
                process.send_signal(signal.SIGINT)
            flags = ["--resume"]
        subprocess.run([*command, *flags], check=True, **options)
        return folder.read_rounds()[1:]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a row for each run."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--num-rounds", type=int, default=30)
    parser.add_argument("--resume-after", type=int, default=0, metavar="ROUND")
    args, flags = parser.parse_known_args(arguments)
    print("| Run | Round (s) | Server (s) | Traffic (MB) |\n" + "|---" * 4 + "|")
    for name, task in ("plain Flower", _PLAIN), ("default", _DEFAULT):
        words = [*task, "--evaluate-every=9999", f"--num-rounds={args.num_rounds}"]
        rounds = run_rounds([*words, *flags], args.resume_after * (task is _DEFAULT))
        later = rounds[len(rounds) // 2 : -1]
        seconds = median(x["seconds"] for x in later)
        server = median(x["seconds"] - x["waiting_seconds"] for x in later)
        size = median(x["bytes_up"] + x["bytes_down"] for x in later)
        print(
            f"| {name} | {seconds:.1f} | {server:.1f} | {size / 1e6:.0f} |", flush=True
        )


if __name__ == "__main__":
    main()
