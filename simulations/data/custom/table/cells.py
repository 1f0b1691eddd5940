"""Decode a file, split its rows into cells, and compare or quote these."""

import csv
import math
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, repeat
from pathlib import Path
from typing import TextIO

import charset_normalizer

from ....errors import SimulationError

#: Removed from both ends of a cell: spaces, also those without a break or a width.
BLANKS = " \t\r\n\v\f\xa0\u2009\u200b\u202f\u3000\ufeff"
#: Joins the cells of a chunk. A file that contains this character is refused.
JOINER = "\0"
#: The encoding that is assumed for a file that is neither UTF-8 nor UTF-16.
CODE_PAGE = "cp1252"
#: An encoding in which all bytes are valid.
_ANY_BYTES = "latin_1"
_MAX_QUOTED = 40
#: Undoes the quotation marks and dashes of a spreadsheet's automatic correction.
_PLAIN_PUNCTUATION = str.maketrans("\u2018\u2019\u201c\u201d\u2013\u2014", "''\"\"--")

#: The number of a row's first line, and the row's cells.
type Row = tuple[int, list[str]]


@dataclass(frozen=True)
class Column:
    """The name, the position from 0, and the unstripped cells of a column.

    Each of the `chunks` joins the cells of some rows by `JOINER`. A string for each
    cell would take ten times the size of the file.
    """

    name: str
    position: int
    chunks: list[str]

    def list_cells(self) -> list[str]:
        """Return the cell of each row."""
        return JOINER.join(self.chunks).split(JOINER)

    def find_first_cell(self) -> str:
        """Return the first cell that is not empty, or "" if there is none."""
        rests = (chunk.lstrip(BLANKS + JOINER) for chunk in self.chunks)
        return next(filter(None, rests), "").partition(JOINER)[0]


def normalize_text(text: str) -> str:
    """Return one spelling for text that differs only in spaces or typography."""
    normal = unicodedata.normalize("NFKC", text.strip(BLANKS))
    return " ".join(normal.translate(_PLAIN_PUNCTUATION).split())


def fold_text(text: str) -> str:
    """Return the form in which names and values are compared."""
    return normalize_text(text).casefold()


def strip_row(cells: Iterable[str]) -> tuple[str, ...]:
    """Return a row's stripped cells, without the empty ones at its end."""
    stripped = list(map(str.strip, cells, repeat(BLANKS)))
    while stripped and not stripped[-1]:
        stripped.pop()
    return tuple(stripped)


def quote_cell(cell: str) -> str:
    """Return the start of a cell in quotation marks, for a message."""
    text = cell.strip(BLANKS)
    return repr(text if len(text) <= _MAX_QUOTED else f"{text[:_MAX_QUOTED]}...")


def join_items(items: Sequence[str], limit: int) -> str:
    """Return a list for a message; a longer one than `limit` loses its middle."""
    if len(items) > limit:
        items = [*items[: limit // 2], "...", *items[-limit // 2 :]]
    return ", ".join(items)


def open_text(path: Path) -> TextIO:
    """Open a file as UTF-8, UTF-16 or else cp1252, or raise if it is not text.

    A few cells do not tell code pages apart. Read as cp1252, the other code pages give
    the same numbers and ASCII text, and other letters for the rest.
    """
    matches = charset_normalizer.from_path(
        path,
        cp_isolation=["utf_8", "utf_16", _ANY_BYTES],
        threshold=math.inf,  # symbols such as "€" are no sign of a wrong encoding
        preemptive_behaviour=False,  # nor is a cell that names an encoding
    )
    # The library's `best()` would take UTF-8 with many symbols for a code page.
    match = min(matches, key=lambda x: x.encoding == _ANY_BYTES, default=None)
    if match is None or JOINER in str(match):
        raise SimulationError(
            "expected text in UTF-8, a code page, or UTF-16 with a byte order mark, "
            "found other bytes, as in a workbook or an archive; save the table as CSV "
            "in UTF-8."
        )
    encoding = CODE_PAGE if match.encoding == _ANY_BYTES else match.encoding
    # cp1252 leaves five bytes undefined. As escapes, they still tell cells apart.
    return path.open(encoding=encoding, errors="backslashreplace")


def iterate_rows(file: TextIO, separator: str) -> Iterator[Row]:
    """Yield the rows that are not empty, from the start of the file."""
    file.seek(0)
    # In joined files, a byte order mark would hide the quotation mark after it.
    lines = map(str.removeprefix, file, repeat("\ufeff"))
    # The added line becomes a row without cells, unless a quoted cell is still open.
    # The reader's strict mode would also refuse a space after a quoted cell.
    reader = csv.reader(chain(lines, "\n"), delimiter=separator, skipinitialspace=True)
    line, next_line, cells = 1, 1, []
    try:
        for cells in reader:
            line, next_line = next_line, reader.line_num + 1
            if any(map(str.strip, cells, repeat(BLANKS))):
                yield line, cells
    except csv.Error as error:
        raise SimulationError(
            f"cannot read the row on line {next_line} ({error}); close its quotation "
            "marks, or shorten the cell."
        ) from error
    if cells:
        raise SimulationError(
            f"a quotation mark in the row on line {line} is never closed; close or "
            "remove it."
        )
