"""Message size, error and time of the compressors, with their targets.

``python -m benchmarks.sizes`` prints one table for 2^20 Gaussian values, and one for a
1024 x 1024 matrix with singular values 1/i. The exit code is 1 if a target is missed.
Times are the best of five runs with PyTorch's default threads, and have no targets.
``--device cuda`` compresses on the GPU; serialization and decoding always run on the
CPU.
"""

import argparse
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor

import fl_lowrank as fll
from benchmarks.tasks.updates import PACKING
from fl_lowrank.codecs.indices import decode_indices, encode_indices
from fl_lowrank.numerics.linalg import orthonormal
from fl_lowrank.tools.checks.sizes import index_set_bytes
from fl_lowrank.tools.report.measuring import nmse
from fl_lowrank.types import State

D = 1 << 20
#: The NMSE of the best rank-4 approximation, for singular values 1/i, i up to 1024.
OPTIMUM_RANK_4 = 0.1340


@dataclass(frozen=True)
class Row:
    """One line of the table."""

    name: str
    size_bytes: int
    numel: int
    nmse: float | None
    encode_ms: float
    decode_ms: float
    target_bytes: float | None = None
    target_nmse: float | None = None

    @property
    def bits_per_entry(self) -> float:
        """Message size in bits per entry of the tensor."""
        return 8.0 * self.size_bytes / self.numel

    @property
    def missed(self) -> bool:
        """Whether a target is missed."""
        too_large = (
            self.target_bytes is not None and self.size_bytes > self.target_bytes
        )
        too_far = self.target_nmse is not None and (self.nmse or 0.0) > self.target_nmse
        return too_large or too_far


def gaussian(device: str = "cpu") -> Tensor:
    """Draw the Gaussian vector to which the targets apply."""
    return fll.rng.stream(0, "sizes").normal(D).to(device)


def harmonic_matrix(size: int = 1024, device: str = "cpu") -> Tensor:
    """Draw a matrix with singular values 1, 1/2, 1/3, ..."""
    rng = fll.rng.stream(0, "harmonic")
    u = orthonormal(rng.child("u").normal(size, size))
    v = orthonormal(rng.child("v").normal(size, size))
    return ((u / torch.arange(1, size + 1)) @ v.T).to(device)


def best_ms(action: Callable[[], object], repeats: int = 5) -> float:
    """Return the shortest time of several calls, in milliseconds."""
    times = []
    for _ in range(repeats):
        start = time.perf_counter()
        action()
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        times.append(time.perf_counter() - start)
    return 1e3 * min(times)


def measure(
    text: str,
    x: Tensor,
    target_bytes: float | None = None,
    target_nmse: float | None = None,
    warm_rounds: int = 0,
    repeats: int = 5,
) -> Row:
    """Encode a tensor to bytes and decode it; return size, error and times."""
    compressor = fll.parse(text)
    state: State = compressor.init(tuple(x.shape))
    for turn in range(warm_rounds):
        _, state = compressor.encode(x, state, fll.rng.stream(1, turn))
    rng = fll.rng.stream(1, warm_rounds)

    def encode() -> bytes:
        return fll.pack(compressor.encode(x, state, rng)[0])

    def decode() -> Tensor:
        return fll.decode(fll.unpack(data))

    data = encode()
    name = f"{text}, after {warm_rounds} rounds" if warm_rounds else text
    return Row(
        name,
        len(data),
        x.numel(),
        nmse(x, decode()),
        best_ms(encode, repeats),
        best_ms(decode, repeats),
        target_bytes,
        target_nmse,
    )


def index_set(x: Tensor, fraction: float = 0.01, repeats: int = 5) -> Row:
    """Encode the top-k indices; the target is the entropy plus 1% and 16 bytes."""
    payload, _ = fll.TopK(fraction=fraction).encode(x, {}, fll.rng.stream(0))
    indices = payload.tensor("indices")
    data = encode_indices(indices, x.numel())
    ideal = index_set_bytes(indices.numel(), x.numel())
    return Row(
        f"index set of topk(fraction={fraction}); log2 C(d, k) = {ideal:,.0f} bytes",
        len(data),
        x.numel(),
        None,
        best_ms(lambda: encode_indices(indices, x.numel()), repeats),
        best_ms(lambda: decode_indices(data, x.numel()), repeats),
        1.01 * ideal + 16.0,
    )


def vector_rows(repeats: int = 5, device: str = "cpu") -> Iterator[Row]:
    """Yield the rows for the Gaussian vector."""
    x = gaussian(device)
    yield index_set(x, repeats=repeats)
    for text, target in (
        ("topk(fraction=0.01) >> natural()", 13_600),
        ("topk(fraction=0.01) >> natural_stochastic()", None),
        ("topk(fraction=0.01) >> f16()", 32_000),
        ("randk(fraction=0.01)", None),
        ("natural()", None),
        ("sparse_dithering(nu=0.1)", 2.75 * D / 8 * PACKING),
        ("sparse_dithering_unbiased(omega=0.25)", 2.2 * D / 8 * PACKING),
    ):
        yield measure(text, x, target, repeats=repeats)


def matrix_rows(repeats: int = 5, device: str = "cpu") -> Iterator[Row]:
    """Yield the rows for the matrix, whose rank-4 factors have 4 x 2048 values."""
    x = harmonic_matrix(device=device)
    target = 4 * 2048 * 4 + 64
    yield measure("svd(rank=4)", x, target, 1.005 * OPTIMUM_RANK_4, repeats=1)
    yield measure("rsvd(rank=4)", x, target, 1.05 * OPTIMUM_RANK_4, repeats=repeats)
    yield measure("powersgd(rank=4)", x, target, repeats=repeats)
    text, warm = "powersgd(rank=4)", 1.05 * OPTIMUM_RANK_4
    yield measure(text, x, target, warm, warm_rounds=10, repeats=repeats)
    for text, target_bytes, target_nmse in (
        ("powersgd(rank=4) >> sparse_dithering(nu=0.005)", 5_500, 0.137),
        ("powersgd(rank=10) >> sparse_dithering(nu=0.035)", 9_000, 0.075),
    ):
        yield measure(
            text, x, target_bytes, target_nmse, warm_rounds=10, repeats=repeats
        )
        text = text.replace("powersgd", "rsvd")
        yield measure(text, x, target_bytes, target_nmse, repeats=repeats)
    for text in (
        "powersgd(rank=4) >> f16()",
        "powersgd(rank=4) >> sparse_dithering(nu=0.001)",
    ):
        yield measure(text, x, warm_rounds=10, repeats=repeats)


def show(title: str, rows: list[Row], topk_ms: float, console: Console) -> None:
    """Print rows as a table."""
    table = Table(title=title)
    table.add_column("Compressor")
    for column in (
        *("Bytes", "Target\nbytes", "Bits per\nentry"),
        *("NMSE", "Target\nNMSE", "Encode\n(ms)"),
    ):
        table.add_column(column, justify="right")
    table.add_column("Encode /\ntorch.topk", justify="right")
    table.add_column("Decode\n(ms)", justify="right")
    table.add_column("")
    for row in rows:
        verdict = "" if row.target_bytes is None and row.target_nmse is None else "ok"
        table.add_row(
            row.name,
            f"{row.size_bytes:,}",
            "" if row.target_bytes is None else f"{row.target_bytes:,.0f}",
            f"{row.bits_per_entry:.4f}",
            "" if row.nmse is None else f"{row.nmse:.4f}",
            "" if row.target_nmse is None else f"{row.target_nmse:.4f}",
            f"{row.encode_ms:.1f}",
            f"{row.encode_ms / topk_ms:.1f}",
            f"{row.decode_ms:.1f}",
            "[red]missed[/red]" if row.missed else verdict,
        )
    console.print(table)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print both tables, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.sizes",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--device", default="cpu", help="PyTorch device (default: %(default)s)"
    )
    device = parser.parse_args(arguments).device
    console = Console(width=None if sys.stdout.isatty() else 160)
    x = gaussian(device).abs()
    topk_ms = best_ms(lambda: torch.topk(x, D // 100, sorted=False))
    threads = torch.get_num_threads()
    console.print(
        f"torch.topk of 1% of {D:,}: {topk_ms:.1f} ms on {device}, {threads} threads; "
        "encoding includes serialization, and decoding ends with a dense tensor"
    )
    vectors, matrices = (
        list(vector_rows(device=device)),
        list(matrix_rows(device=device)),
    )
    show(f"{D:,} Gaussian values", vectors, topk_ms, console)
    title = (
        f"1024 x 1024, singular values 1/i; optimal NMSE at rank 4: {OPTIMUM_RANK_4}"
    )
    show(title, matrices, topk_ms, console)
    missed = [row.name for row in (*vectors, *matrices) if row.missed]
    for name in missed:
        console.print(f"[red]missed its target:[/red] {name}")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
