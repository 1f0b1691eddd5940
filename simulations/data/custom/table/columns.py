"""Read the samples of a file, and sort their cells by column."""

from array import array
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from ....errors import SimulationError
from .cells import (
    BLANKS,
    CODE_PAGE,
    JOINER,
    Column,
    Row,
    iterate_rows,
    open_text,
    quote_cell,
    strip_row,
)
from .layout import Layout, find_layout, name_column

#: The cells of so few rows stay in the CPU's cache while they are sorted by column.
_CHUNK_ROWS = 64
#: Wide rows form smaller chunks, since each cell of a chunk is a string for a moment.
_WIDE_CHUNK_ROWS, _MIN_WIDE_CELLS = 16, 4096


@dataclass(frozen=True)
class Sheet:
    """The columns of a file that are not empty, and the line of each sample.

    Attributes
    ----------
    first_row : list of str
        The header, or else the first sample, with a cell for each column's position.
    num_copies : int
        How many samples equal the first row; 0 if that row is the header.
    remarks : list of str
        Whether the header is absent, which rows were skipped, and an assumed encoding.
    """

    columns: list[Column]
    lines: Sequence[int]
    first_row: list[str]
    has_header: bool
    num_copies: int
    remarks: list[str]
    warnings: list[str]


def read_sheet(path: Path, label_names: Collection[str]) -> Sheet:
    """Read a file; `label_names` are the folded names that the labels may have."""
    repeats = Counter[tuple[str, ...]]()
    with open_text(path) as file:
        layout = find_layout(file, label_names)
        first_row = (
            ["", *layout.first_row] if layout.has_row_names else layout.first_row
        )
        names = first_row
        if not layout.has_header:
            names = list(map(name_column, range(len(first_row))))
        rows = _iterate_samples(iterate_rows(file, layout.separator), layout, repeats)
        columns, lines = _collect_columns(names, rows, layout)

    warnings = (
        [_remove_row_names(columns, lines, layout)] if layout.has_row_names else []
    )
    num_repeats = repeats.pop(strip_row(layout.first_row), 0)
    skipped = {"title": len(layout.titles)}
    if layout.has_header:
        skipped["title"] += repeats.total()
        skipped["repeated header"] = num_repeats
    remarks = [] if layout.has_header else ["no header"]
    for kind, count in skipped.items():
        if count:
            remarks.append(f"{count:,} {kind}{'s' if count > 1 else ''} skipped")
    if file.encoding == CODE_PAGE:
        remarks.append(f"encoding assumed to be {CODE_PAGE}")
    return Sheet(
        [column for column in columns if column.find_first_cell()],
        lines,
        first_row,
        layout.has_header,
        0 if layout.has_header else num_repeats,
        remarks,
        warnings,
    )


def _iterate_samples(
    rows: Iterator[Row], layout: Layout, repeats: Counter[tuple[str, ...]]
) -> Iterator[Row]:
    """Yield the samples, and count the rows that equal a title or the first row.

    In a table with a header, such rows come from joining files, and are no samples.
    """
    known = {*layout.titles, strip_row(layout.first_row)}
    first_cells = {row[0] for row in known}
    for row in islice(rows, len(layout.titles) + layout.has_header, None):
        cells = row[1]
        if (
            cells[0].strip(BLANKS) in first_cells
            and (found := strip_row(cells)) in known
        ):
            repeats[found] += 1
            if layout.has_header:
                continue
        yield row


def _collect_columns(
    names: list[str], rows: Iterator[Row], layout: Layout
) -> tuple[list[Column], Sequence[int]]:
    columns = [Column(name, position, []) for position, name in enumerate(names)]
    lines, width = array("q"), len(names)
    chunk_rows = _CHUNK_ROWS if width < _MIN_WIDE_CELLS else _WIDE_CHUNK_ROWS
    while chunk := list(islice(rows, chunk_rows)):
        lines.extend(line for line, _ in chunk)
        fitted = [_fit_row(line, cells, width, layout) for line, cells in chunk]
        for column, cells in zip(columns, zip(*fitted, strict=True), strict=True):
            column.chunks.append(JOINER.join(cells))
        del chunk, fitted  # before the next rows are read
    if not lines:
        raise SimulationError(
            "expected a row for each sample below the header, found only the header; "
            "save the whole table."
        )
    return columns, lines


def _fit_row(line: int, cells: list[str], width: int, layout: Layout) -> list[str]:
    """Add or remove empty cells at the end of a row, to give it the table's width."""
    if len(cells) == width:
        return cells
    stripped = strip_row(cells)
    if len(stripped) <= width:
        return cells[:width] + [""] * (width - len(cells))
    num_empty = stripped.count("")
    if len(stripped) - num_empty > width:
        raise _create_width_error(line, len(cells), layout)
    raise SimulationError(
        f"expected {width} cells on line {line}, found {len(stripped)}, with "
        f"{num_empty} of them empty; remove the repeated separators "
        f"({layout.separator!r}) in that row, and in others like it."
    )


def _create_width_error(line: int, num_cells: int, layout: Layout) -> SimulationError:
    source, remedy = "the header", "name every column"
    if not layout.has_header:
        source, remedy = "the first row", "give that row a cell for every column"
    return SimulationError(
        f"expected {len(layout.first_row)} cells on line {line}, as in {source}, found "
        f"{num_cells}; {remedy}, and put quotation marks around a cell that contains "
        "the separator."
    )


def _remove_row_names(
    columns: list[Column], lines: Sequence[int], layout: Layout
) -> str:
    """Remove the first column and return a warning; raise if it has no row names."""
    is_filled = all(cell.strip(BLANKS) for cell in columns[-1].list_cells())
    if not is_filled or len(set(columns[0].list_cells())) < len(lines):
        raise _create_width_error(lines[0], len(columns), layout)
    cell = quote_cell(columns.pop(0).find_first_cell())
    return (
        "Column 1 is left out: the header has one cell fewer than the rows, so its "
        f"distinct cells, such as {cell}, are taken for row names, as R writes them."
    )
