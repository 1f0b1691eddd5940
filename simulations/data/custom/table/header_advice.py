"""Guess whether a table's first row is a sample, and advise the user accordingly.

The guess only chooses messages. The user's name for the labels decides on the header.
"""

import shlex
from itertools import islice

import numpy as np

from ..raw import Array
from .cells import BLANKS, JOINER, Column, join_items, quote_cell
from .columns import Sheet
from .layout import name_column
from .numbers import NotANumberError, read_numbers

NUMBERED_NAMES = "In a table without a header, the columns are V1, V2 and so on."
#: These chunks, of about a thousand rows, show whether a column has numbers.
_NUM_FIRST_CHUNKS = 16
_MAX_VALUES = 100
_NUM_LISTED_COLUMNS, _NUM_LISTED_VALUES = 6, 3


def format_command(file_name: str, column_name: str) -> str:
    """Return the flag that names a column of labels."""
    return f"--dataset {shlex.quote(f'{file_name}:{column_name}')}"


def starts_with_sample(sheet: Sheet) -> bool:
    """Return whether the first row looks like a sample.

    Each cell must be missing, or a number above numbers, or recur in its column. Copies
    of the whole row do not count, nor does a row that counts up, as pandas' 0,1,2 does.
    """
    with_numbers = []
    for column in sheet.columns:  # text comes first, since it rules out most headers
        number = _read_cells(sheet.first_row[column.position])
        if number is None and not _recurs(sheet, column):
            return False
        if number is not None and not np.isnan(number[0]):
            with_numbers.append(column)
    numbers = _read_cells(*filter(None, sheet.first_row))
    if numbers is not None and (np.diff(numbers) == 1).all():
        return False
    return all(_is_above_numbers(sheet, x) or _recurs(sheet, x) for x in with_numbers)


def _is_above_numbers(sheet: Sheet, column: Column) -> bool:
    cell = sheet.first_row[column.position]
    return _read_cells(cell, *column.chunks[:_NUM_FIRST_CHUNKS]) is not None


def _recurs(sheet: Sheet, column: Column) -> bool:
    """Return whether a column's cell of the first row is also in a different row."""
    cell = sheet.first_row[column.position]
    chunks = (chunk.split(JOINER) for chunk in column.chunks if cell in chunk)
    matches = (x for chunk in chunks for x in chunk if x.strip(BLANKS) == cell)
    return next(islice(matches, sheet.num_copies, None), None) is not None


def _read_cells(*chunks: str) -> Array | None:
    """Return the numbers in some cells or chunks; None if a cell is not a number."""
    try:
        return next(iter(read_numbers(Column("", 0, list(chunks))).values()))
    except NotANumberError:
        return None


def explain_missing_header(sheet: Sheet, file_name: str) -> str:
    """Say that the header seems to be missing, and list columns that may be labels."""
    listed = list(filter(None, map(_describe_few_values, sheet.columns)))
    few = f"These have few values: {join_items(listed, _NUM_LISTED_COLUMNS)}."
    last = name_column(sheet.columns[-1].position)
    return (
        "expected a header that names the column of labels, but the header seems to be "
        f"missing, since the first row looks like a sample. The columns are then V1 to "
        f"{last}. {few if listed else 'None has few values.'} Add a header, or put the "
        f"number of the labels' column for N in {format_command(file_name, 'VN')}."
    )


def _describe_few_values(column: Column) -> str | None:
    cells = column.list_cells()
    values = list(dict.fromkeys(cell.strip(BLANKS) for cell in cells))
    if not 2 <= len(values) <= min(_MAX_VALUES, len(cells) / 2):
        return None
    more = ", ..." if len(values) > _NUM_LISTED_VALUES else ""
    some = ", ".join(map(quote_cell, values[:_NUM_LISTED_VALUES]))
    return f"{name_column(column.position)} ({some}{more})"


def explain_doubt(sheet: Sheet, labels: Column, file_name: str) -> str | None:
    """Return a warning if the first row is not read as what it looks like."""
    if starts_with_sample(sheet) != sheet.has_header:
        return None
    if sheet.has_header:
        command = format_command(file_name, name_column(labels.position))
        return (
            "The first row is read as the header, but looks like a sample; if the "
            f"table has no header, keep that row with {command}."
        )
    command = format_command(file_name, sheet.first_row[labels.position] or "COLUMN")
    return (
        f"The first row is read as a sample, since no header names {labels.name}, but "
        f"does not look like one; if that row is a header, use {command}."
    )
