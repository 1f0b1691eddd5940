"""Rate and distortion of the vector compressors, against Shannon's bound.

``python -m benchmarks.rate_distortion`` compresses Gaussian values, Student's t values
with three degrees of freedom, and a small network's update after one local epoch. For
each compressor it prints the bits per entry, the normalized squared error (NMSE), and
the ratio of the bits to ``log2(1 / NMSE) / 2``, the rate-distortion bound of a Gaussian
source. Compressors that are not registered are skipped.

Targets: on 2^20 Gaussian values, the best compressor needs at most 1.12, 1.15, 1.18,
1.25 and 1.36 times the bound at NMSE 0.02, 0.05, 0.1, 0.2 and 0.4. On Student's t, an
NMSE of 1e-4 takes at most 6.8 bits. Fast packing, used instead of exact entropy coding,
may add 2%. The exit code is 1 if a target is missed.
"""

import argparse
import math
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table
from torch import Tensor

import fl_lowrank as fll
from benchmarks.tasks.updates import PACKING, flattened, gaussian, real_update, student
from fl_lowrank.compressors import COMPRESSORS
from fl_lowrank.tools.report.measuring import nmse

D = 1 << 20
#: By NMSE: the maximum ratio of the best compressor's bits to Shannon's bound.
TARGETS = {0.02: 1.12, 0.05: 1.15, 0.1: 1.18, 0.2: 1.25, 0.4: 1.36}
STUDENT_NMSE, STUDENT_BITS = 1e-4, 6.8
#: A compressor counts for a target if its NMSE is within 2% of the target's.
_NEAR = 0.02

_ALPHAS = tuple(TARGETS)
#: The arguments to measure, for each vector compressor by name.
SETTINGS: dict[str, tuple[str, ...]] = {
    "ecsq": tuple(f"nmse={a}" for a in (STUDENT_NMSE, *_ALPHAS)),
    "dither": tuple(f"nmse={a}" for a in _ALPHAS),
    "dither_unbiased": tuple(f"nmse={a}" for a in _ALPHAS),
    "sparse_dithering": tuple(f"nu={a}" for a in (0.06, 0.15, 0.3, 0.6)),
    "sparse_dithering_unbiased": tuple(f"omega={a}" for a in (0.05, 0.25, 1.0)),
    "eden": tuple(f"bits={b}" for b in (0.5, 1, 2, 3, 4)),
    "eden_unbiased": tuple(f"bits={b}" for b in (1, 2, 3, 4)),
    "uniform": tuple(f"bits={b}" for b in (2, 4, 8)),
    "uniform_stochastic": tuple(f"bits={b}" for b in (2, 4, 8)),
    "qsgd": tuple(f"levels={s}" for s in (1, 4, 16)),
    "natural_dithering": ("levels=4",),
    "spherical": ("alpha=0.3",),
    "natural": ("",),
    "natural_stochastic": ("",),
    "terngrad": ("",),
    "sign": ("",),
    "f16": ("",),
    "topk": ("fraction=0.01", "fraction=0.1"),
    "randk": ("fraction=0.1",),
}


@dataclass(frozen=True)
class Point:
    """A compressor's bits per entry, and its normalized squared error."""

    text: str
    bits: float  # per entry
    nmse: float

    @property
    def ratio(self) -> float:
        """Bits divided by Shannon's bound at this error; infinite if the bound is 0."""
        bound = 0.5 * math.log2(1.0 / max(self.nmse, 1e-300))
        return self.bits / bound if bound > 0.0 else math.inf


def texts(methods: Iterable[str] | None = None) -> Iterator[str]:
    """Yield the spec strings of the named compressors, or of all registered ones."""
    for name in SETTINGS if methods is None else methods:
        for setting in SETTINGS[name] if name in COMPRESSORS else ():
            yield f"{name}({setting})"


def measure(text: str, x: Tensor) -> Point:
    """Encode a vector to bytes and decode it; return the rate and the error."""
    compressor = fll.parse(text)
    payload, _ = compressor.encode(
        x, compressor.init(tuple(x.shape)), fll.rng.stream(1)
    )
    data = fll.pack(payload)
    error = nmse(x, fll.decode(fll.unpack(data)))
    return Point(text, 8.0 * len(data) / x.numel(), error)


def missed(name: str, points: Sequence[Point]) -> list[str]:
    """Describe the targets for the input called ``name`` that no point meets."""
    faults = []
    if name == "gaussian":
        for alpha, target in TARGETS.items():
            near = [p.ratio for p in points if abs(p.nmse / alpha - 1.0) <= _NEAR]
            if min(near, default=math.inf) > target * PACKING:
                found = f"{min(near):.3f}" if near else "no method"
                faults.append(
                    f"NMSE {alpha}: at most {target} times the bound, found {found}"
                )
    if name == "student":
        fine = [p.bits for p in points if p.nmse <= STUDENT_NMSE]
        if min(fine, default=math.inf) > STUDENT_BITS * PACKING:
            found = f"{min(fine):.2f}" if fine else "no method"
            faults.append(
                f"NMSE {STUDENT_NMSE}: at most {STUDENT_BITS} bits, found {found}"
            )
    return faults


def show(name: str, numel: int, points: Sequence[Point], console: Console) -> None:
    """Print points as a table."""
    table = Table(title=f"{name}, {numel:,} entries")
    table.add_column("Compressor")
    for column in ("Bits per entry", "NMSE", "Bits / bound"):
        table.add_column(column, justify="right")
    for point in points:
        ratio = f"{point.ratio:.3f}" if point.ratio < math.inf else ""
        table.add_row(point.text, f"{point.bits:.4f}", f"{point.nmse:.3g}", ratio)
    console.print(table)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the tables, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.rate_distortion",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--methods",
        nargs="+",
        choices=sorted(SETTINGS),
        help="compressors to measure (default: all)",
    )
    parser.add_argument(
        "--size", type=int, default=D, help="number of entries (default: %(default)s)"
    )
    options = parser.parse_args(arguments)
    console = Console(width=None if sys.stdout.isatty() else 100)
    vectors = {
        "gaussian": gaussian(options.size),
        "student": student(options.size),
        "real update": flattened(real_update()),
    }
    faults = []
    for name, x in vectors.items():
        points = [measure(text, x) for text in texts(options.methods)]
        show(name, x.numel(), points, console)
        faults += [f"{name}: {fault}" for fault in missed(name, points)]
    for fault in faults:
        console.print(f"[red]missed:[/red] {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
