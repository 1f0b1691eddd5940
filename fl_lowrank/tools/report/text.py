"""Plain-text tables for terminals and files."""

import itertools
import math
import shutil
import textwrap
from collections.abc import Iterable, Iterator, Sequence

from ...types import Contractive, Exact, Guarantee, NoGuarantee, Unbiased
from .measuring import Row

_GAP = "  "
_MAX_WIDTH = 60  # of a text column
_MIN_WIDTH = 12


def table(
    head: Sequence[str],
    rows: Iterable[Sequence[str]],
    left: Sequence[int] = (0,),
    width: int | None = None,
) -> str:
    """Format a table; columns in ``left`` hold text, and the others numbers.

    Long text is wrapped, except in the first column, which users may want to copy: a
    long first cell gets its own line. In a row with fewer cells, the last cell takes
    the rest of the line.

    Parameters
    ----------
    head : sequence of str
        Column headers.
    rows : iterable of sequences of str
        Cells of the rows.
    left : sequence of int
        Indices of the left-aligned text columns.
    width : int, optional
        Width of a line; by default that of the terminal, or 80 if there is none.
    """
    rows = list(rows)
    return "\n".join(table_lines(head, rows, rows, left, width))


def table_lines(
    head: Sequence[str],
    rows: Iterable[Sequence[str]],
    expected: Iterable[Sequence[str]],
    left: Sequence[int] = (0,),
    width: int | None = None,
) -> Iterator[str]:
    """Yield the lines of a `table` while its rows are still being computed.

    Column widths are taken from the ``expected`` rows.
    """
    width = width or _width()

    def cells(row: Sequence[str]) -> list[str]:
        words = [_one_line(cell) for cell in row]
        if len(words) > 1 and len(words[0]) > width:
            words[0] = words[0][: min(width, _MAX_WIDTH) - 4] + " ..."
        return words

    whole = [cells(row) for row in (head, *expected) if len(row) == len(head)]
    widths = [max(map(len, column)) for column in zip(*whole, strict=True)]
    for i in left:
        widths[i] = min(widths[i], _MAX_WIDTH)
    for _ in range(sum(widths) + len(_GAP) * (len(widths) - 1) - width):
        widest = max(left, key=lambda i: widths[i])
        widths[widest] -= widths[widest] > _MIN_WIDTH
    for row in itertools.chain([head, ["-" * n for n in widths]], rows):
        yield from _row_lines(cells(row), widths, left, width)


def paragraph(text: str) -> str:
    """Wrap text to the width of the terminal, or to 80 columns without one."""
    return textwrap.fill(text, _width(), break_on_hyphens=False)


def _width() -> int:
    return shutil.get_terminal_size().columns


def _one_line(cell: str) -> str:
    """Collapse a cell to one line, keeping its indentation."""
    return " " * (len(cell) - len(cell.lstrip(" "))) + " ".join(cell.split())


def _row_lines(
    cells: Sequence[str], widths: Sequence[int], left: Sequence[int], width: int
) -> Iterator[str]:
    """Yield the lines of one row."""
    last = len(cells) - 1
    if len(cells) < len(widths):
        rest = width - sum(widths[:last]) - len(_GAP) * last
        left, widths = (*left, last), (*widths[:last], max(rest, _MIN_WIDTH))
    if last and len(cells[0]) > widths[0]:
        yield cells[0]
        cells = ("", *cells[1:])
    columns = [
        textwrap.wrap(cell, widths[i], break_on_hyphens=False) if i in left else [cell]
        for i, cell in enumerate(cells)
    ]
    for parts in itertools.zip_longest(*columns, fillvalue=""):
        yield _GAP.join(
            part.ljust(widths[i]) if i in left else part.rjust(widths[i])
            for i, part in enumerate(parts)
        ).rstrip()


def describe(guarantee: Guarantee) -> str:
    """Describe a guarantee in words."""
    match guarantee:
        case Exact():
            return "exact"
        case Unbiased(zeta):
            return f"unbiased, zeta = {zeta:.5g}"
        case Contractive(delta) if delta > 0.999:
            return f"contractive, 1 - delta = {1.0 - delta:.2g}"
        case Contractive(delta):
            return f"contractive, delta = {delta:.4g}"
        case NoGuarantee(reason):
            return f"none: {reason}"


def method_table(rows: Iterable[Row]) -> str:
    """Format a table of each compressor's guarantee and size."""
    rows = list(rows)
    return "\n".join(method_lines(rows, rows))


def method_lines(rows: Iterable[Row], expected: Iterable[Row]) -> Iterator[str]:
    """Yield the lines of a `method_table` while rows are being measured."""
    head = ("compressor", "guarantee", "bytes", "bits/entry")
    return table_lines(
        head, map(_method_cells, rows), map(_method_cells, expected), left=(0, 1)
    )


def _method_cells(row: Row) -> tuple[str, ...]:
    if row.guarantee is None or row.size_bytes is None:
        return row.text, f"rejected: {row.refusal}"
    return row.text, describe(row.guarantee), f"{row.size_bytes:,}", _bits(row)


def rate_table(rows: Iterable[Row]) -> str:
    """Format a table of each compressor's size, error and time, smallest first."""
    head = ("compressor", "bytes", "bits", "NMSE", "enc ms", "dec ms", "x bound")
    lines: list[tuple[str, ...]] = []
    for row in sorted(rows, key=lambda row: row.size_bytes or math.inf):
        if row.size_bytes is None:
            lines.append((row.text, row.refusal))
            continue
        times = (f"{row.encode_ms:.1f}", f"{row.decode_ms:.1f}")
        share = f"{row.efficiency:.3f}" if math.isfinite(row.efficiency) else ""
        sizes = (f"{row.size_bytes:,}", _bits(row), f"{row.nmse:.3g}")
        lines.append((row.text, *sizes, *times, share))
    return table(head, lines)


def _bits(row: Row) -> str:
    return f"{row.bits_per_entry:.4f}" if math.isfinite(row.bits_per_entry) else ""
