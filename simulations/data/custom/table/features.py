"""Turn each column into features: one standardized number, or one per category."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..raw import Array
from .cells import Column, join_items, quote_cell
from .numbers import NotANumberError, read_numbers, separate_numbers
from .values import number_values

_MAX_CATEGORIES = 100
#: More values with a digit are measurements or dates rather than categories.
_MAX_WITH_DIGITS = 20
#: Categories with a larger share of numbers were probably meant to be numbers.
_MAX_NUMERIC_SHARE = 0.9
_MAX_LISTED = 10
#: IDs count as consecutive if this share of their steps is 1, as rows may be deleted.
_MIN_CONSECUTIVE = 0.75
_ID_NAME = re.compile(
    r"^(#|unnamed.*)?$|(^|[\W_])id($|[\W_])|(^|[\W_])(index|no|nr|number)\.?$", re.I
)
#: The start of a word inside a name, as in ``EmployeeNumber`` or ``VINNumber``.
_CAMEL_CASE = re.compile(r"(?<=[^\W_A-Z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


@dataclass(frozen=True)
class Numbers:
    """A column of numbers, whose `values` are standardized and have no gaps."""

    column: Column
    values: Array
    mean: float
    std: float
    has_distinct_integers: bool
    width = 1

    def describe(self) -> dict[str, Any]:
        """Return what is needed to encode other cells of this column."""
        return {"mean": self.mean, "std": self.std}

    def encode(self, rows: Array) -> Array:
        """Return the features of some rows."""
        return self.values[rows, None]


@dataclass(frozen=True)
class Categories:
    """A column of categories, with the index of each row's category."""

    column: Column
    indices: Array
    categories: list[str]

    @property
    def width(self) -> int:
        """The number of features."""
        return len(self.categories)

    def describe(self) -> dict[str, Any]:
        """See `Numbers`."""
        return {"categories": self.categories}

    def encode(self, rows: Array) -> Array:
        """See `Numbers`."""
        return self.indices[rows, None] == np.arange(self.width)

    def explain_odd_cells(self) -> Iterator[str]:
        """Yield a warning if only a few cells keep the column from being numbers.

        The categories stay, since a cell such as "3+" beside 0, 1 and 2 is one.
        """
        sizes = np.bincount(self.indices).tolist()
        counts = Counter(dict(zip(self.categories, sizes, strict=True)))
        num_numbers, others = separate_numbers(counts)
        num_filled = num_numbers + sum(counts[cell] for cell in others)
        if others and num_numbers > _MAX_NUMERIC_SHARE * num_filled:
            cells = join_items([*map(quote_cell, others)], _MAX_LISTED)
            yield (
                f"Column {_name_column(self.column)} is read as {self.width} "
                f"categories, although {num_numbers:,} of its cells are numbers, "
                f"because it also has {cells}; if it is meant to be numeric, correct "
                "or empty these cells."
            )


@dataclass(frozen=True)
class LeftOut:
    """A column that gives no features. The reason quotes a cell."""

    column: Column
    reason: str
    width = 0

    def explain(self) -> str:
        """Say why the column is left out."""
        return f"Column {_name_column(self.column)} is left out: {self.reason}."


def _name_column(column: Column) -> str:
    return repr(column.name) if column.name else str(column.position + 1)


def read_features(
    columns: Sequence[Column], is_train: Array
) -> Iterator[Numbers | Categories | LeftOut]:
    """Yield the result of each column.

    Columns such as ``1,234`` come last, because the others decide on the decimal mark.
    """
    votes: Counter[str] = Counter()
    ambiguous = []
    for column in columns:
        try:
            readings = read_numbers(column)
        except NotANumberError as error:
            yield _read_categories(column, error.row)
            continue
        numbers, *other = readings.values()
        if other and other[0] is not numbers:
            ambiguous.append(column)
        else:
            votes.update(readings.keys())
            yield _standardize(column, numbers, is_train)
    mark = "," if votes[","] > votes["."] else "."
    for column in ambiguous:
        yield _standardize(column, read_numbers(column)[mark], is_train)


def _standardize(column: Column, numbers: Array, is_train: Array) -> Numbers | LeftOut:
    is_known, cell = ~np.isnan(numbers), quote_cell(column.find_first_cell())
    known = numbers[is_known & is_train]
    if not len(known):
        return LeftOut(column, f"its training rows have only gaps, such as {cell}")
    has_distinct_integers = _has_distinct_integers(numbers)
    if has_distinct_integers and _has_ids(column.name, numbers):
        return LeftOut(column, f"its distinct integers, such as {cell}, look like IDs")
    with np.errstate(over="ignore", invalid="ignore"):  # reported below
        # The deviation of equal numbers would be a rounding error, and not 0.
        is_constant = known.min() == known.max()
        mean, std = (known[0], 1) if is_constant else (known.mean(), known.std() or 1)
        values = np.where(is_known, (numbers - mean) / std, 0).astype(np.float32)
    if not np.isfinite(std) or not np.isfinite(values).all():
        cell = quote_cell(column.list_cells()[np.nanargmax(np.abs(numbers))])
        return LeftOut(column, f"the number {cell} is too large")
    return Numbers(column, values, float(mean), float(std), has_distinct_integers)


def _has_distinct_integers(numbers: Array) -> bool:
    """Return whether most rows have a number, and these are distinct integers."""
    known = numbers[~np.isnan(numbers)]
    if len(known) <= len(numbers) / 2 or (known != known.round()).any():
        return False
    return bool(np.diff(np.sort(known)).all())


def _has_ids(name: str, integers: Array) -> bool:
    """Return whether distinct integers are consecutive, or are named like IDs."""
    steps = np.diff(np.sort(integers[~np.isnan(integers)]))
    words = _CAMEL_CASE.sub("_", name)
    return bool((steps == 1).mean() >= _MIN_CONSECUTIVE or _ID_NAME.search(words))


def _read_categories(column: Column, odd_row: int) -> Categories | LeftOut:
    """Read a column whose cell in `odd_row` is not a number."""
    indices, values = number_values(column)
    if len(values) > _MAX_CATEGORIES:
        excess = f"{len(values):,} values"
    elif len(values) >= len(indices) / 2:
        excess = f"{len(values)} values in {len(indices)} rows"
    elif (count := sum(bool(re.search(r"\d", x)) for x in values)) > _MAX_WITH_DIGITS:
        excess = f"{count} values with digits"
    else:
        return Categories(column, indices.astype(np.uint8), values)
    return LeftOut(
        column,
        f"the cell {quote_cell(values[indices[odd_row]])} is not a number or has "
        f"another unit, and {excess} are too many for categories",
    )
