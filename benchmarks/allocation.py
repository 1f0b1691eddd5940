"""The error of ``budget(bytes=...)`` against fixed compressors at equal size.

``python -m benchmarks.allocation`` trains models for a few batches on real data. It
compresses each update with one fixed compressor for all tensors, and then with a byte
budget of the same size. The exit code is 1 if the budget ever gives a larger message or
a larger error.

The CNN and ResNet-18 need the data folder (see `tasks.real_models`); without it,
the digits CNN is measured.
"""

import argparse
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table
from torch import Tensor

import fl_lowrank as fll
from benchmarks.tasks.real_models import TRAINING, available, real_update
from fl_lowrank.model.codec import layout_of

SETTINGS = (
    *("*: topk(fraction=0.01) >> natural()", "*: topk(fraction=0.05) >> natural()"),
    *("*: flat(inner=topk(fraction=0.01) >> natural())", "*: ecsq(nmse=0.4)"),
)


@dataclass(frozen=True)
class Sent:
    """A message's size, its normalized squared error (NMSE), and its encoding time."""

    num_bytes: int
    nmse: float
    seconds: float


def send(text: str, update: Mapping[str, Tensor]) -> Sent:
    """Compress an update with a spec string, and measure the message."""
    codec = fll.ModelCodec(text)
    start = time.perf_counter()
    data, _ = codec.encode(update, {}, fll.rng.stream(0, "allocation"))
    seconds = time.perf_counter() - start
    found = codec.decode(data, layout_of(update))
    lost = sum(float((found[k].double() - x).square().sum()) for k, x in update.items())
    energy = sum(float(x.double().square().sum()) for x in update.values())
    return Sent(len(data), lost / energy, seconds)


def main(arguments: list[str] | None = None) -> int:
    """Print a table for each model, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.allocation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("models", nargs="*", help=f"any of {', '.join(TRAINING)}")
    chosen = parser.parse_args(arguments).models
    console, missed = Console(width=None if sys.stdout.isatty() else 120), False
    for name in chosen or available("cnn", "resnet18") or ["digits-cnn"]:
        update = real_update(name)
        table = Table("Fixed compressor", title=name)
        for column in (
            f"{method}:\n{metric}"
            for method in ("Fixed", "Budget")
            for metric in ("bytes", "NMSE", "seconds")
        ):
            table.add_column(column, justify="right")
        for text in SETTINGS:
            fixed = send(text, update)
            ours = send(f"budget(bytes={fixed.num_bytes})", update)
            cells = [
                f"{x:,}" if isinstance(x, int) else f"{x:.3f}"
                for sent in (fixed, ours)
                for x in (sent.num_bytes, sent.nmse, sent.seconds)
            ]
            is_worse = ours.num_bytes > fixed.num_bytes or ours.nmse > fixed.nmse
            missed |= is_worse
            table.add_row(text, *cells, style="red" if is_worse else "")
        console.print(table)
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
