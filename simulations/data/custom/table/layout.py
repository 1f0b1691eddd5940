"""Find a file's separator, and its first row below the titles."""

import re
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import NamedTuple, TextIO

from ....errors import SimulationError
from .cells import BLANKS, fold_text, iterate_rows, quote_cell, strip_row

#: The comma comes last and so loses a tie, since it also occurs in numbers and text.
_SEPARATORS = "\t;|,"
#: The separator and the header are chosen from this many rows.
_NUM_FIRST_ROWS = 200
#: The folded name of a column in a table without a header.
_NUMBERED_NAME = re.compile(r"v[1-9][0-9]*")


@dataclass(frozen=True)
class Layout:
    """How a file is split, and its first row: the header, or else the first sample.

    Attributes
    ----------
    titles : list of tuple
        The rows above the first row, as `strip_row` returns them.
    has_row_names : bool
        Whether the rows have one cell more than the header, as far as they were read.
    score : tuple
        The separator with the highest score is right: its header names the labels, and
        it gives most rows the same, largest number of cells.
    """

    separator: str
    titles: list[tuple[str, ...]]
    first_row: list[str]
    has_header: bool
    has_row_names: bool
    score: tuple[bool, int, int]


class _Shape(NamedTuple):
    """A row's number of cells, of filled cells, and of cells to the last filled one."""

    num_cells: int
    num_filled: int
    end: int


def name_column(position: int) -> str:
    """Return the name of a column of a table without a header, as in R."""
    return f"V{position + 1}"


def find_layout(file: TextIO, label_names: Collection[str]) -> Layout:
    """Return a file's layout; `label_names` are the folded names of the labels.

    The table has no header if the labels have a name like V5, and no header has it.
    """
    layout = _choose_separator(file, label_names, has_header=True)
    is_numbered = all(map(_NUMBERED_NAME.fullmatch, label_names))
    if is_numbered and not _names_labels(layout.first_row, label_names):
        return _choose_separator(file, (), has_header=False)
    return layout


def _choose_separator(
    file: TextIO, label_names: Collection[str], *, has_header: bool
) -> Layout:
    layouts = (
        _find_first_row(file, separator, label_names, has_header=has_header)
        for separator in _SEPARATORS
    )
    best = max(filter(None, layouts), key=lambda layout: layout.score, default=None)
    if best is None:
        first = next(iterate_rows(file, ","), None)
        found = f"one column, {quote_cell(first[1][0])}" if first else "no cells"
        raise SimulationError(
            "expected rows with commas, semicolons, tabs or bars between the cells, "
            f"found {found}; save the table as CSV."
        )
    return best


def _find_first_row(
    file: TextIO, separator: str, label_names: Collection[str], *, has_header: bool
) -> Layout | None:
    """Find the first row that is not a title, if the separator gives two columns.

    A title fills at most half of the columns, or ends early and names no labels. A
    sample's empty cells at the end count toward its length.
    """
    shapes = _measure_rows(file, separator)
    ends = Counter(shape.end for shape in shapes if shape.num_filled > 1)
    if not ends:
        return None
    usual_end = max(ends, key=lambda end: (ends[end], end))
    num_filled = max(shape.num_filled for shape in shapes if shape.end == usual_end)
    above: list[list[str]] = []
    for shape, (_, cells) in zip(shapes, iterate_rows(file, separator), strict=False):
        row = [cell.strip(BLANKS) for cell in cells]
        names_labels = _names_labels(row, label_names)
        is_wide = shape.num_filled > max(num_filled / 2, 1)
        length = shape.end if has_header else shape.num_cells
        if is_wide and (names_labels or length >= usual_end):
            break
        above.append(row)
    else:
        return None

    num_alike = sum(other.num_cells == len(row) for other in shapes)
    score = names_labels, num_alike, _count_cells(row, separator)
    # The header above row names ends early, and so was taken for a title.
    is_open = has_header and not names_labels and bool(above)
    if is_open and _has_row_names(file, separator, len(above) - 1):
        row = above.pop()
    has_row_names = has_header and _has_row_names(file, separator, len(above))
    titles = list(map(strip_row, above))
    return Layout(separator, titles, row, has_header, has_row_names, score)


def _measure_rows(file: TextIO, separator: str) -> list[_Shape]:
    """Return the shapes of the first rows, whose cells could take much RAM."""
    shapes = []
    with suppress(SimulationError):  # raised again if this separator is chosen
        for _, cells in islice(iterate_rows(file, separator), _NUM_FIRST_ROWS):
            row = strip_row(cells)
            shapes.append(_Shape(len(cells), len(row) - row.count(""), len(row)))
    return shapes


def _names_labels(row: Sequence[str], label_names: Collection[str]) -> bool:
    return any(fold_text(cell) in label_names for cell in row)


def _count_cells(row: Sequence[str], separator: str) -> int:
    """Count a row's cells, without those that a decimal comma may have split off."""
    if separator != ",":
        return len(row)
    return len(row) - sum(
        a[-1:].isdigit() and b[:1].isdigit() for a, b in pairwise(row)
    )


def _has_row_names(file: TextIO, separator: str, index: int) -> bool:
    """Return whether the first rows below a header look as R's write.table saves them.

    Each has one cell more than the header, a filled last cell, and its own first cell.
    """
    rows = (cells for _, cells in iterate_rows(file, separator))
    names = set[str]()
    with suppress(SimulationError):  # raised again if this separator is chosen
        header = next(islice(rows, index, None))
        for cells in islice(rows, _NUM_FIRST_ROWS):
            if strip_row(cells) == strip_row(header):
                continue
            is_longer = len(cells) == len(header) + 1 and cells[-1].strip(BLANKS)
            if len(header) < 2 or not is_longer or cells[0] in names:
                return False
            names.add(cells[0])
    return bool(names)
