"""Find a file's encoding, separator and header, and read its cells by column."""

from __future__ import annotations

import codecs
import csv
import unicodedata
from array import array
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice, repeat
from pathlib import Path

from ....errors import SimulationError

#: Removed from both ends of a cell: spaces, also those without a break or a width.
BLANKS = " \t\r\n\v\f\xa0\u2009\u200b\u202f\u3000\ufeff"
#: Joins the cells of a chunk. A file that contains this character is refused.
JOINER = "\0"
#: The comma comes last and so loses a tie, since it also occurs in numbers and text.
_SEPARATORS = "\t;|,"
#: The separator and the header are chosen from this many rows.
_NUM_FIRST_ROWS = 200
#: The cells of so few rows stay in the CPU's cache while they are sorted by column.
_CHUNK_ROWS = 64
_MAX_QUOTED = 40
#: Undoes the quotation marks and dashes of a spreadsheet's automatic correction.
_PLAIN_PUNCTUATION = str.maketrans("\u2018\u2019\u201c\u201d\u2013\u2014", "''\"\"--")

#: The number of a row's first line, and the row's cells.
_Row = tuple[int, list[str]]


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


def fold_text(text: str) -> str:
    """Return the form in which names and values are compared."""
    folded = unicodedata.normalize("NFKC", text.strip(BLANKS)).casefold()
    return " ".join(folded.translate(_PLAIN_PUNCTUATION).split())


def quote_cell(cell: str) -> str:
    """Return the start of a cell in quotation marks, for a message."""
    text = cell.strip(BLANKS)
    return repr(text if len(text) <= _MAX_QUOTED else f"{text[:_MAX_QUOTED]}...")


def read_columns(
    path: Path, label_names: Collection[str]
) -> tuple[list[Column], Sequence[int]]:
    """Return the columns that are not empty, and the line on which each row starts.

    `label_names` are the folded names that the column of labels may have.
    """
    encoding = _detect_encoding(path)
    # Five bytes are undefined in cp1252. Their escapes keep different values apart.
    with path.open(encoding=encoding, errors="backslashreplace") as file:
        headers = []
        for separator in _SEPARATORS:
            file.seek(0)
            headers.append(_find_header(file, separator, label_names))
        header = max(filter(None, headers), key=lambda x: x.score, default=None)
        file.seek(0)
        if header is None:
            first = next(_iterate_rows(file, ","), None)
            found = f"one column, {quote_cell(first[1][0])}" if first else "no cells"
            raise SimulationError(
                "expected a header and rows, with commas, semicolons, tabs or bars "
                f"between the cells, found {found}; save the table as CSV."
            )
        rows = islice(_iterate_rows(file, header.separator), header.index + 1, None)
        return _collect_columns(header.names, rows)


def _detect_encoding(path: Path) -> str:
    """Return the encoding of a file, or raise if the file is not text."""
    with path.open("rb") as binary:
        start = binary.read(3)
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif start == codecs.BOM_UTF8 or _is_utf8(path):
        encoding = "utf-8-sig"
    else:
        encoding = "cp1252"
    if any(JOINER in block for block in _iterate_blocks(path, encoding, "replace")):
        raise SimulationError(
            "expected text in UTF-8, cp1252, or UTF-16 with a byte order mark, found "
            "zero bytes, as in a workbook or an archive; save the table as CSV in "
            "UTF-8."
        )
    return encoding


def _is_utf8(path: Path) -> bool:
    try:
        return all(_iterate_blocks(path, "utf-8", "strict"))
    except UnicodeDecodeError:
        return False


def _iterate_blocks(path: Path, encoding: str, errors: str) -> Iterator[str]:
    with path.open(encoding=encoding, errors=errors, newline="") as file:
        while block := file.read(2**20):
            yield block


def _iterate_rows(lines: Iterable[str], separator: str) -> Iterator[_Row]:
    """Yield the rows that are not empty."""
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


@dataclass(frozen=True)
class _Header:
    """The header that a separator gives, and its index among the rows.

    The separator with the highest `score` is right: its header names the labels, and
    it gives most rows the same, largest number of cells.
    """

    separator: str
    index: int
    names: list[str]
    score: tuple[bool, int, int]


def _find_header(
    lines: Iterable[str], separator: str, label_names: Collection[str]
) -> _Header | None:
    """Return the first row that is not a title, if the separator gives two columns.

    A title fills at most half of the columns, or ends early and names no labels.
    """
    rows: list[list[str]] = []
    with suppress(SimulationError):  # raised again if this separator is chosen
        for _, cells in islice(_iterate_rows(lines, separator), _NUM_FIRST_ROWS):
            rows.append([cell.strip(BLANKS) for cell in cells])
    filled = [[i for i, cell in enumerate(row) if cell] for row in rows]
    ends = Counter(positions[-1] for positions in filled if len(positions) > 1)
    if not ends:
        return None
    usual_end = max(ends, key=lambda end: (ends[end], end))
    num_filled = max(len(x) for x in filled if x[-1] == usual_end)
    for index, (row, positions) in enumerate(zip(rows, filled, strict=True)):
        names_labels = any(fold_text(cell) in label_names for cell in row)
        is_wide = len(positions) > max(num_filled / 2, 1)
        if is_wide and (names_labels or positions[-1] >= usual_end):
            num_alike = sum(len(other) == len(row) for other in rows)
            return _Header(separator, index, row, (names_labels, num_alike, len(row)))
    return None


def _collect_columns(
    names: list[str], rows: Iterator[_Row]
) -> tuple[list[Column], Sequence[int]]:
    columns = [Column(name, position, []) for position, name in enumerate(names)]
    lines = array("q")
    while chunk := list(islice(rows, _CHUNK_ROWS)):
        lines.extend(line for line, _ in chunk)
        fitted = [_fit_row(line, cells, len(names)) for line, cells in chunk]
        for column, cells in zip(columns, zip(*fitted, strict=True), strict=True):
            column.chunks.append(JOINER.join(cells))
    if not lines:
        raise SimulationError(
            "expected a row for each sample below the header, found only the header; "
            "save the whole table."
        )
    return [column for column in columns if column.find_first_cell()], lines


def _fit_row(line: int, cells: list[str], width: int) -> list[str]:
    """Add or remove empty cells at the end of a row, to give it the header's width."""
    if len(cells) == width:
        return cells
    if any(cell.strip(BLANKS) for cell in cells[width:]):
        raise SimulationError(
            f"expected {width} cells on line {line}, as in the header, found "
            f"{len(cells)}; name every column, and put quotation marks around a cell "
            "that contains the separator."
        )
    return cells[:width] + [""] * (width - len(cells))
