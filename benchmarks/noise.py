"""The effect of compression on training with local differential privacy.

``python -m benchmarks.noise`` trains the convolutional network of
`benchmarks.optimizers` with SGD, and with Flower's ``LocalDpMod`` on each client. Half
of the 10 clients participate in each of 20 rounds. It prints the accuracy of the last
rounds with and without compression, for several sensitivities. Both runs sample the
same clients and the same noise.
"""

import argparse
from collections.abc import Sequence
from statistics import fmean

import torch
from flwr.clientapp.mod import LocalDpMod
from rich.console import Console
from rich.table import Table

from fl_lowrank.defaults import AUTO

from .optimizers import train

CLIP, EPSILON, DELTA = 5.0, 1.0, 1e-5
SENSITIVITIES = 1e-4, 1e-3, 1e-2
LAST = 5


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.noise",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--uplink",
        default=AUTO,
        help="spec string of the uplink compressor (default: %(default)s)",
    )
    parser.add_argument(
        "--downlink",
        help="spec string of the downlink compressor (default: uncompressed)",
    )
    parser.add_argument(
        "--feedback", default="ef", help="error-feedback method (default: %(default)s)"
    )
    parser.add_argument(
        "--seeds", type=int, default=3, help="number of seeds (default: %(default)s)"
    )
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    table = Table(
        *("Sensitivity", "Uncompressed", "Compressed"),
        *("Difference\nby seed", "Uplink\nratio"),
    )
    table.title = f"Test accuracy (%), mean of the last {LAST} rounds"
    for sensitivity in SENSITIVITIES:
        mods = [LocalDpMod(CLIP, sensitivity, EPSILON, DELTA)]
        baseline, found = list[float](), list[float]()
        sent = dense = 0
        for seed in range(options.seeds):
            task = "convolutional", "SGD", seed
            accuracies, *_ = train(*task, "identity()", mods=mods)
            baseline.append(fmean(accuracies[-LAST:]))
            accuracies, up, up_dense = train(
                *task, options.uplink, options.downlink, mods, options.feedback
            )
            found.append(fmean(accuracies[-LAST:]))
            sent, dense = sent + sum(up), dense + sum(up_dense)
        differences = (b - a for a, b in zip(baseline, found, strict=True))
        table.add_row(
            f"{sensitivity:g}",
            f"{fmean(baseline):.1f}",
            f"{fmean(found):.1f}",
            " ".join(f"{points:+.1f}" for points in differences),
            f"{dense / sent:.0f}x",
        )
    Console().print(table)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
