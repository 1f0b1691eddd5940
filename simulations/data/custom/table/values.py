"""Number the distinct values of a column of labels or categories."""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from decimal import Decimal

import numpy as np
import pandas as pd

from ....errors import SimulationError
from ..raw import Array
from .cells import BLANKS, Column, fold_text, join_items, normalize_text, quote_cell
from .columns import Sheet
from .header_advice import (
    NUMBERED_NAMES,
    explain_missing_header,
    format_command,
    starts_with_sample,
)

LABEL_NAMES = ("label", "target", "class", "y")
#: A label that is a number. With a leading zero it is a code, and 1,000 is ambiguous.
_NUMBER = re.compile(r"[+-]?(0|[1-9]\d{0,17})(\.\d*([eE][+-]?\d\d?)?|,\d\d?)?")
_INTEGER = re.compile(r"-?\d{1,18}")
_MAX_LISTED = 40


def number_values(
    column: Column, rewrite: Callable[[str], str] = str
) -> tuple[Array, list[str]]:
    """Return the index of each row's value, and the values in sorted order.

    Each stripped cell passes through `rewrite`. Of the spellings that then differ only
    in case, the first one stands for all.
    """
    indices, cells = pd.factorize(np.array(column.list_cells(), object))
    spellings = [rewrite(cell.strip(BLANKS)) for cell in cells]
    first: dict[str, str] = {}
    merged = [first.setdefault(fold_text(text), text) for text in spellings]
    values = sorted(first.values())
    if all(map(_INTEGER.fullmatch, values)):
        values.sort(key=int)
    positions = {value: position for position, value in enumerate(values)}
    return np.array([positions[value] for value in merged])[indices], values


def find_label_column(sheet: Sheet, names: Collection[str], file_name: str) -> Column:
    """Return the only column that has one of the folded names."""
    columns = sheet.columns
    found = [column for column in columns if fold_text(column.name) in names]
    if len(found) == 1:
        return found[0]
    if sheet.has_header and starts_with_sample(sheet):
        raise SimulationError(explain_missing_header(sheet, file_name))
    listed = join_items([quote_cell(column.name) for column in columns], _MAX_LISTED)
    command = format_command(file_name, (found or columns)[-1].name or "COLUMN")
    is_repeated = len({fold_text(column.name) for column in found}) < len(found)
    raise SimulationError(
        f"expected one column of labels ({', '.join(map(repr, names))}), found "
        f"{len(found) or 'none'} among the columns with values: {listed}. "
        f"{NUMBERED_NAMES} {'Rename one, and name' if is_repeated else 'Name'} the "
        f"column of labels, as in {command}."
    )


def read_classes(column: Column, lines: Sequence[int]) -> tuple[Array, list[str]]:
    """Return the number of each row's class, and the names of the classes."""
    labels, names = number_values(column, _rewrite_number)
    if "" in names:
        rows = np.flatnonzero(labels == names.index("")).tolist()
        raise SimulationError(
            f"expected a label in the column {column.name!r} on line {lines[rows[0]]}, "
            f"found an empty cell ({len(rows):,} in all); fill in the labels, or "
            f"delete these rows. {NUMBERED_NAMES}"
        )
    if len(names) > len(labels) / 2:
        raise SimulationError(
            f"expected classes in the column {column.name!r}, found {len(names):,} "
            f"different values in {len(labels):,} rows, such as "
            f"{quote_cell(names[0])}; name a column with at most half as many values "
            "as rows. For regression, use `fl-lowrank compare` on your own app. "
            + NUMBERED_NAMES
        )
    if len(names) < 2:
        raise SimulationError(
            f"expected at least two classes in the column {column.name!r}, found only "
            f"{quote_cell(names[0])}, in any case; name another column, or add rows. "
            + NUMBERED_NAMES
        )
    return labels, names


def explain_single_rows(
    labels: Array, names: Sequence[str], lines: Sequence[int]
) -> Iterator[str]:
    """Yield a warning if classes have only one row, and so no test sample."""
    rows = np.flatnonzero(np.bincount(labels)[labels] == 1).tolist()
    if rows:
        more = f" ({len(rows):,} such classes in all)" if len(rows) > 1 else ""
        yield (
            f"The class {quote_cell(names[labels[rows[0]]])} has only one row, on line "
            f"{lines[rows[0]]}{more}; if that row is a total, a note or misspelled, "
            "delete or correct it."
        )


def explain_merged_classes(column: Column) -> Iterator[str]:
    """Yield a warning if labels that differ in case have become one class."""
    cells = dict.fromkeys(column.list_cells())
    first: dict[str, str] = {}
    merged: dict[str, str] = {}
    for label in (normalize_text(_rewrite_number(x.strip(BLANKS))) for x in cells):
        if (kept := first.setdefault(label.casefold(), label)) != label:
            merged[label] = kept
    if merged:
        label, kept = next(iter(merged.items()))
        more = f" ({len(merged):,} such labels in all)" if len(merged) > 1 else ""
        yield (
            f"The label {quote_cell(label)} counts as the class {quote_cell(kept)}, "
            f"since case does not matter{more}; if these are different classes, rename "
            "one of them."
        )


def _rewrite_number(label: str) -> str:
    """Give equal numbers one spelling, such as 1 for 1.0; leave other text as it is."""
    if not _NUMBER.fullmatch(label):
        return label
    return f"{Decimal(label.replace(',', '.')).normalize() + 0:f}"  # -0 + 0 is 0
