"""Read a column as numbers, in the notations of people and spreadsheets.

The notations include ``36,6``, ``1,234.5``, ``1 234,5``, ``$12``, ``(12)`` for -12, and
``72 kg`` if all numbers of the column have that unit. A cell is missing if it is empty,
or holds ``?``, a dash, ``NA``, ``N/A``, ``NaN``, ``null``, ``None``, an infinity, or
one of Excel's errors.
"""

import math
import re
from array import array
from collections import Counter

import numpy as np

from ...reading import ERROR_CELL
from ..raw import Array
from .cells import BLANKS, JOINER, Column

#: Besides these, `float` reads NaN and infinity.
_MISSING = re.compile(rf"[?\-\u2013\u2014]?|n/?a|null|none|{ERROR_CELL.pattern}", re.I)
_CURRENCY = r"[A-Z]{0,2}\$|[£¥\u20a0-\u20bf]"
_NUMBER = re.compile(
    rf"""
    (?P<sign>[+-]?) (?P<currency>{_CURRENCY})? \ * (?P<inner_sign>[+-]?)
    (?P<digits>
        (?=\.?\d)
        (?: [1-9]\d{{0,2}} (?:,\d\d)* (?:[,\ ']\d{{3}})+ | \d* )  # also 1,23,456
        (?:\.\d*)? (?:[eE][+-]?\d+)?
    )
    \ * (?: (?P<final_currency>{_CURRENCY}) | (?P<unit>(?:[^\W\d]|[%‰°/])\D*?[23]?) )?
    """,
    re.VERBOSE,
)
#: No number is longer, and the limit bounds the time that `_NUMBER` takes.
_MAX_LENGTH = 100
_CHUNKS_AT_ONCE = 16
# `float` would read 2024_01 as 202401.
_PLAIN = str.maketrans("_\u2212\uff0d\uff0e\u2019\xa0\u2009\u202f", "~--.'   ")
#: Translations that make the point the decimal mark, by the mark of the text.
_TRANSLATIONS = {".": _PLAIN, ",": _PLAIN | str.maketrans(".,", ",.")}


class NotANumberError(Exception):
    """The cell with the index `row` is not a number, or has another unit."""

    def __init__(self, row: int) -> None:
        super().__init__(row)
        self.row = row


def read_numbers(column: Column) -> dict[str, Array]:
    """Return a column's numbers for each decimal mark with which all cells are read.

    Missing numbers are NaN. Raises `NotANumberError` if no mark fits.
    """
    if not any("." in chunk or "," in chunk for chunk in column.chunks):
        return dict.fromkeys(_TRANSLATIONS, _read_with_mark(column, "."))
    readings, failed_rows = {}, []
    for mark in _TRANSLATIONS:
        try:
            readings[mark] = _read_with_mark(column, mark)
        except NotANumberError as error:
            failed_rows.append(error.row)
    if not readings:
        raise NotANumberError(max(failed_rows))
    return readings


def separate_numbers(counts: Counter[str]) -> tuple[int, list[str]]:
    """Return how many cells are numbers, and the distinct others that are no gaps.

    The commonest cells decide on the decimal mark and the unit.
    """
    num_numbers, fitting, others = 0, list[str](), list[str]()
    for cell, count in counts.most_common():
        try:
            readings = read_numbers(Column("", 0, [*fitting, cell]))
        except NotANumberError:
            others.append(cell)
            continue
        fitting.append(cell)
        if not math.isnan(next(iter(readings.values()))[-1]):
            num_numbers += count
    return num_numbers, others


def _read_with_mark(column: Column, mark: str) -> Array:
    values, notation = array("d"), _Notation()
    for first in range(0, len(column.chunks), _CHUNKS_AT_ONCE):
        text = JOINER.join(column.chunks[first : first + _CHUNKS_AT_ONCE])
        cells, start = text.translate(_TRANSLATIONS[mark]).split(JOINER), len(values)
        # `float` is many times faster than the patterns, which get only the cells that
        # it refuses. `extend` keeps the earlier numbers, and `plain` then continues.
        plain = map(float, cells)
        while len(values) < start + len(cells):
            try:
                values.extend(plain)
            except ValueError:
                row = len(values)
                values.append(notation.read_cell(cells[row - start], row))
    numbers = np.frombuffer(values)
    numbers[np.isinf(numbers)] = np.nan
    # Beside 500, a unit such as in 2k or 50% would change the scale.
    if 0 < len(notation.rows_with_unit) < np.isfinite(numbers).sum():
        raise NotANumberError(notation.rows_with_unit[0])
    return numbers


class _Notation:
    """Reads the cells of one column, which may have one currency and one unit."""

    def __init__(self) -> None:
        self.rows_with_unit = array("q")
        self._currencies: set[str] = set()
        self._units: set[str] = set()

    def read_cell(self, cell: str, row: int) -> float:
        """Return the number in a cell whose decimal mark is the point."""
        text = cell.strip(BLANKS)
        if _MISSING.fullmatch(text):
            return math.nan
        if text.startswith("(") and text.endswith(")"):  # as in accounting
            text = f"-{text[1:-1]}"
        match = _NUMBER.fullmatch(text) if len(text) <= _MAX_LENGTH else None
        if match is None or (match["sign"] and match["inner_sign"]):
            raise NotANumberError(row)
        if currency := match["currency"] or match["final_currency"]:
            self._currencies.add(currency)
        if match["unit"]:
            self._units.add(match["unit"].casefold())
            self.rows_with_unit.append(row)
        if len(self._currencies) > 1 or len(self._units) > 1:
            raise NotANumberError(row)
        digits = match["digits"].replace(",", "").replace(" ", "").replace("'", "")
        return float(match["sign"] + match["inner_sign"] + digits)
