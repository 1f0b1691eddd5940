"""Build the training set and the test set of a table."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from fl_lowrank.runtime.memory import count_available_bytes

from ....errors import SimulationError
from ..raw import FLOAT32_BYTES, Array, Split
from ..splitting import SPLIT_NOTE, choose_test_samples
from .cells import Column, fold_text, quote_cell
from .columns import Sheet, read_sheet
from .features import Categories, LeftOut, Numbers, read_features
from .header_advice import explain_doubt
from .values import (
    LABEL_NAMES,
    explain_merged_classes,
    explain_single_rows,
    find_label_column,
    read_classes,
)

_BLOCK_ROWS = 4096


@dataclass(frozen=True)
class Table:
    """The samples of a table, and how its columns have become their features.

    The labels are indices of `class_names`. `columns` has the entries of config.json.
    """

    train: Split
    test: Split
    class_names: list[str]
    columns: tuple[dict[str, Any], ...]
    notes: list[str]
    warnings: tuple[str, ...]


def read_table(path: Path, label_name: str = "") -> Table:
    """Read a table, whose labels are in the named column or in one of the usual."""
    max_bytes = count_available_bytes() // 2
    _check_size("the file takes", path.stat().st_size, max_bytes)
    label_names = (fold_text(label_name),) if label_name else LABEL_NAMES
    sheet = read_sheet(path, label_names)
    label_column = find_label_column(sheet, label_names, path.name)
    doubt = explain_doubt(sheet, label_column, path.name)
    if doubt is None:
        return _build_table(sheet, label_column, max_bytes)
    try:
        table = _build_table(sheet, label_column, max_bytes)
    except SimulationError as error:
        raise SimulationError(f"{error} {doubt}") from error
    return replace(table, warnings=(doubt, *table.warnings))


@contextmanager
def explain_memory_errors(path: Path) -> Iterator[None]:
    """Give advice if a table within the limits still exhausts the RAM."""
    size, free = path.stat().st_size, count_available_bytes()
    try:
        yield
    except MemoryError as error:
        raise SimulationError(
            f"the file takes {size / 1e9:,.3g} GB, and reading it needs more than the "
            f"free RAM, {free / 1e9:,.3g} GB; remove rows or columns."
        ) from error


def _build_table(sheet: Sheet, label_column: Column, max_bytes: int) -> Table:
    labels, class_names = read_classes(label_column, sheet.lines)
    is_test = choose_test_samples(labels, "table")
    columns = [column for column in sheet.columns if column is not label_column]
    used, reasons = _select_features(columns, ~is_test, max_bytes)
    train, test = (
        Split(name, _encode_rows(used, np.flatnonzero(chosen)), labels[chosen])
        for name, chosen in (("training set", ~is_test), ("test set", is_test))
    )
    num_numeric = sum(isinstance(features, Numbers) for features in used)
    note = (
        f"{len(labels):,} rows with labels in {label_column.name!r}, {num_numeric:,} "
        f"numeric and {len(used) - num_numeric:,} categorical columns"
    )
    described = tuple(_describe_columns(used))
    notes = [", ".join([note, *sheet.remarks]), SPLIT_NOTE]
    warnings = (
        *explain_merged_classes(label_column),
        *explain_single_rows(labels, class_names, sheet.lines),
        *sheet.warnings,
        *_explain_kept_ids(sheet, used[0]),
        *reasons,
        *(x for c in used if isinstance(c, Categories) for x in c.explain_odd_cells()),
    )
    return Table(train, test, class_names, described, notes, warnings)


def _explain_kept_ids(sheet: Sheet, first: Numbers | Categories) -> Iterator[str]:
    """Warn if the first column may hold IDs, and no header can tell.

    The column stays a feature, since leaving it out would change the samples of runs
    that are resumed.
    """
    if sheet.has_header or first.column is not sheet.columns[0]:
        return
    if isinstance(first, Numbers) and first.has_distinct_integers:
        cell = quote_cell(first.column.find_first_cell())
        yield (
            f"Column {first.column.name!r} is used as a feature, but its distinct "
            f"integers, such as {cell}, look like IDs; if they are, delete that "
            "column, and lower the number of the labels' column in --dataset by one."
        )


def _select_features(
    columns: Sequence[Column], is_train: Array, max_bytes: int
) -> tuple[list[Numbers | Categories], tuple[str, ...]]:
    """Return the usable columns in the file's order, and why the others are not."""
    results, width = [], 0
    for result in read_features(columns, is_train):
        results.append(result)
        width += result.width
        what = f"{len(is_train):,} samples of at least {width:,} features take"
        _check_size(what, len(is_train) * width * FLOAT32_BYTES, max_bytes)
    results.sort(key=lambda result: result.column.position)
    reasons = tuple(x.explain() for x in results if isinstance(x, LeftOut))
    if not width:
        raise SimulationError(
            "expected a column of numbers or categories beside the labels, found none. "
            + (" ".join(reasons[:3]) or "Add such a column.")
        )
    return [x for x in results if not isinstance(x, LeftOut)], reasons


def _check_size(what: str, num_bytes: int, max_bytes: int) -> None:
    if num_bytes > max_bytes:
        raise SimulationError(
            f"{what} {num_bytes / 1e9:,.3g} GB, but the limit is half of the free RAM, "
            f"{max_bytes / 1e9:,.3g} GB; remove rows or columns."
        )


def _encode_rows(used: Sequence[Numbers | Categories], rows: Array) -> Array:
    """Return the samples of some rows, which are built in blocks that fit the cache."""
    x = np.empty((len(rows), sum(features.width for features in used)), np.float32)
    for start in range(0, len(rows), _BLOCK_ROWS):
        block = slice(start, start + _BLOCK_ROWS)
        parts = [features.encode(rows[block]) for features in used]
        np.concatenate(parts, axis=1, out=x[block])
    return x


def _describe_columns(used: Sequence[Numbers | Categories]) -> Iterator[dict[str, Any]]:
    """Yield each column's encoding; empty and repeated names become those of pandas."""
    counts: Counter[str] = Counter()
    for features in used:
        name = features.column.name or f"Unnamed: {features.column.position}"
        suffix = f".{counts[name]}" if counts[name] else ""
        counts[name] += 1
        yield {"name": name + suffix} | features.describe()
