"""Encoding and decoding time of the compressors, relative to ``torch.topk``.

``python -m benchmarks.speed`` encodes 2^20 and 11 million Gaussian values to bytes and
decodes them, on one thread. The unit is the time of ``torch.topk`` for 1% of the
magnitudes of the same tensor in the same run. Times are CPU times. The operations run
round-robin and each reports its fastest repetition, so other load on the machine
affects them equally.

``--budget`` instead measures how the time of ``budget(bytes=...)`` grows from 12 to 118
million entries. ``--widths`` measures the time per entry for transformer layers of
several widths. Compressors that are not registered are skipped. The exit code is 1 if a
target is missed.
"""

import argparse
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor

import fl_lowrank as fll
from benchmarks.tasks.updates import falling, gaussian, layer
from fl_lowrank.compressors import COMPRESSORS

SIZES = (1 << 20, 11_000_000)
#: Maximum time for encoding plus decoding, in units of ``torch.topk``.
TARGETS: dict[str, float | None] = {
    "topk(fraction=0.01)": 0.6,
    "topk(fraction=0.01) >> natural()": 0.25,
    "sparse_dithering(nu=0.1)": 0.6,
    "sparse_dithering_unbiased(omega=0.25)": None,
    "ecsq(nmse=0.1)": 0.6,
    "ecsq(nmse=0.01)": None,
    "dither(nmse=0.1)": None,
    "dither(nmse=0.01)": None,
    "dither_unbiased(nmse=0.1)": None,
    "sign()": 0.2,
    "eden(bits=1)": 2.0,
    "eden(bits=4)": 2.2,
    "qsgd(levels=4)": 1.0,
    "terngrad()": 1.0,
    "uniform(bits=8)": 0.5,
    "natural()": 0.5,
}
WIDTHS = (768, 2048, 4096)
#: Compressors whose time per entry could grow with the width.
WIDE_METHODS = (
    "waterfill(ratio=0.01)",
    "svd(ratio=0.01)",
    "rsvd(ratio=0.01)",
    "powersgd(ratio=0.01)",
    "topk(fraction=0.01) >> natural()",
)
#: The two sizes at which ``budget`` is timed, and the maximum ratio of the times.
BUDGET_SIZES = (11_800_000, 118_000_000)
MAX_GROWTH = 11.0


@dataclass(frozen=True)
class Row:
    """The best times of one compressor, in CPU milliseconds."""

    text: str
    encode_ms: float
    decode_ms: float
    unit_ms: float  # of torch.topk

    @property
    def ratio(self) -> float:
        """Time of encoding and decoding, in units of ``torch.topk``."""
        return (self.encode_ms + self.decode_ms) / self.unit_ms

    @property
    def missed(self) -> bool:
        """Whether the target is missed."""
        target = TARGETS.get(self.text)
        return target is not None and self.ratio > target


def exists(text: str) -> bool:
    """Return whether all compressors in a spec string are registered."""
    return all(part.partition("(")[0] in COMPRESSORS for part in text.split(" >> "))


def time_round_robin(
    actions: Mapping[str, Callable[[], object]], turns: int
) -> dict[str, float]:
    """Time the actions round-robin, `turns` times; return each one's best, in ms."""
    best = dict.fromkeys(actions, float("inf"))
    for _ in range(turns):
        for name, action in actions.items():
            start = time.process_time()
            action()
            best[name] = min(best[name], 1e3 * (time.process_time() - start))
    return best


def measure(x: Tensor, chosen: Sequence[str], turns: int) -> list[Row]:
    """Time the encoding and decoding of a vector with each compressor."""
    magnitude = x.abs()
    k = max(x.numel() // 100, 1)
    actions: dict[str, Callable[[], object]] = {
        "unit": lambda: torch.topk(magnitude, k, sorted=False)
    }
    for text in chosen:
        trip = RoundTrip(text, x)
        actions |= {f"encode {text}": trip.encode, f"decode {text}": trip.decode}
    best = time_round_robin(actions, turns)
    return [
        Row(text, best[f"encode {text}"], best[f"decode {text}"], best["unit"])
        for text in chosen
    ]


class RoundTrip:
    """Encodes a tensor to bytes and decodes it, with one compressor.

    Attributes
    ----------
    data : bytes
        The last message.
    found : Tensor
        The decoded tensor.
    """

    def __init__(self, text: str, x: Tensor) -> None:
        self._compressor, self._x = fll.parse(text), x
        self._state = self._compressor.init(tuple(x.shape))
        self.data, self.found = b"", x

    def encode(self) -> None:
        """Encode the tensor."""
        payload, _ = self._compressor.encode(self._x, self._state, fll.rng.stream(1))
        self.data = fll.pack(payload)

    def decode(self) -> None:
        """Decode the last message."""
        self.found = fll.decode(fll.unpack(self.data))


def budget_growth() -> float:
    """Return the factor by which the time of ``budget`` grows for 10x the entries."""
    seconds = []
    for size in BUDGET_SIZES:
        x = gaussian(size)
        compressor = fll.Budget(bytes=size // 10)
        start = time.process_time()
        compressor.encode(x, {}, fll.rng.stream(1))
        seconds.append(time.process_time() - start)
    return seconds[1] / seconds[0]


@dataclass(frozen=True)
class WideRow:
    """The results for a matrix of shape (4 * width, width).

    Times are the best CPU times, in nanoseconds per entry.
    """

    width: int
    text: str
    encode_ns: float
    decode_ns: float
    num_bytes: int
    error: float  # NMSE


def measure_wide(text: str, x: Tensor, turns: int) -> WideRow:
    """Time the encoding and decoding of a layer's update."""
    RoundTrip(text, x[:100, :100]).encode()  # warm up: the first call is slower
    trip = RoundTrip(text, x)
    best = time_round_robin({"encode": trip.encode, "decode": trip.decode}, turns)
    error = float((trip.found - x).square().sum() / x.square().sum())
    encode_ns, decode_ns = (1e6 * ms / x.numel() for ms in best.values())
    return WideRow(x.shape[1], text, encode_ns, decode_ns, len(trip.data), error)


def show_widths(rows: Sequence[WideRow], console: Console) -> None:
    """Print what was measured for each width."""
    table = Table(title="Matrices of shape (4 * width, width)")
    table.add_column("Compressor")
    for column in (
        "Width",
        "Encode\n(ns/entry)",
        "Decode\n(ns/entry)",
        "Bytes",
        "NMSE",
    ):
        table.add_column(column, justify="right")
    for row in sorted(rows, key=lambda row: row.text):
        times = f"{row.encode_ns:.0f}", f"{row.decode_ns:.0f}"
        size, error = f"{row.num_bytes:,}", f"{row.error:.4f}"
        table.add_row(row.text, str(row.width), *times, size, error)
    console.print(table)


def show(numel: int, rows: Sequence[Row], console: Console) -> None:
    """Print rows as a table."""
    unit = f"{rows[0].unit_ms:.1f}" if rows else "no"
    table = Table(title=f"{numel:,} entries; torch.topk of 1%: {unit} ms")
    table.add_column("Compressor")
    for column in ("Encode (ms)", "Decode (ms)", "Both / torch.topk", "Target"):
        table.add_column(column, justify="right")
    for row in rows:
        target = TARGETS.get(row.text)
        table.add_row(
            row.text,
            f"{row.encode_ms:.1f}",
            f"{row.decode_ms:.1f}",
            f"[red]{row.ratio:.2f}[/red]" if row.missed else f"{row.ratio:.2f}",
            "" if target is None else str(target),
        )
    console.print(table)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table for each size, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.speed",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--methods",
        nargs="+",
        help="spec strings of the compressors to measure (default: a standard list)",
    )
    parser.add_argument(
        "--sizes", nargs="+", type=int, default=SIZES, help="numbers of entries"
    )
    parser.add_argument(
        "--turns",
        type=int,
        default=7,
        help="number of repetitions; the fastest one is reported",
    )
    parser.add_argument(
        "--budget",
        action="store_true",
        help="measure only how the time of budget(bytes=...) grows",
    )
    parser.add_argument(
        "--widths",
        nargs="*",
        type=int,
        help="measure only the time per entry for layers of these widths (default: "
        f"{' '.join(map(str, WIDTHS))})",
    )
    parser.add_argument(
        "--falling",
        type=float,
        default=0.0,
        help="with --widths, use singular values i ** -FALLING instead of a rank-8 "
        "matrix plus noise",
    )
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    console = Console(width=None if sys.stdout.isatty() else 100)
    if options.budget:
        growth = budget_growth()
        console.print(f"budget: {growth:.1f} times as long for ten times the entries")
        return int(growth > MAX_GROWTH)
    if options.widths is not None:
        wide = options.methods or WIDE_METHODS
        found = list[WideRow]()
        for width in options.widths or WIDTHS:
            power = options.falling
            x = falling(width, power) if power else layer(width)
            found += [measure_wide(text, x, options.turns) for text in wide]
        show_widths(found, console)
        return 0
    chosen = [text for text in options.methods or TARGETS if exists(text)]
    faults = []
    for size in options.sizes:
        rows = measure(gaussian(size), chosen, options.turns)
        show(size, rows, console)
        faults += [f"{row.text}, {size:,} entries" for row in rows if row.missed]
    for fault in faults:
        console.print(f"[red]missed its target:[/red] {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
