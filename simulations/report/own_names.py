"""Give the rows of a report the names of ``labels.json``."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from fl_lowrank.compare.paper.own_names import read_own_names

from .colors import find_family, is_tradeoff
from .summary import Summary


def rename_rows(root: Path, rows: Sequence[Summary]) -> tuple[list[Summary], str]:
    """Return the rows with the names in a folder's labels.json, and a warning or ""."""
    families = map(find_family, rows) if is_tradeoff(rows) else ()
    names, warning = read_own_names(root, [row.facets for row in rows], families)
    return [_rename_row(row, names) for row in rows], warning


def _rename_row(row: Summary, names: Mapping[str, str]) -> Summary:
    name = row.facets.rename(names).label
    renamed_from = "" if name == row.label else row.label
    return replace(row, name=name, renamed_from=renamed_from, own_names=names)
