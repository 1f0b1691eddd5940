"""The color of each row, which is the same in all figures of a folder."""

import re
from collections.abc import Sequence

from fl_lowrank.compare.paper.drawing import (
    BASELINE_COLOR,
    DEFAULT_COLOR,
    assign_colors,
)
from fl_lowrank.defaults import AUTO

from ..experiments.labels import split_label
from ..experiments.tradeoff import BASELINE, PRESETS, SIZES
from .summary import Summary
from .sweep import split_facets

_COMPRESSOR = re.compile(r"(\w+)\(")


def choose_colors(rows: Sequence[Summary]) -> dict[str, str]:
    """Return the color of each row by its name: that of the row's method.

    If one method without sizes is all there is, colors tell its rows apart instead.
    """
    methods = [split_facets(row).method for row in rows]
    if is_tradeoff(rows):
        methods = [find_family(row) or x for row, x in zip(rows, methods, strict=True)]
    if len(set(methods)) == 1 and not any(row.fit for row in rows):
        methods = [row.name for row in rows]
    fixed = {PRESETS: DEFAULT_COLOR}
    for color, is_usual in (
        (DEFAULT_COLOR, lambda x: x.is_default or (x.fit and x.fit.method == AUTO)),
        (BASELINE_COLOR, lambda x: x.is_uncompressed),
    ):
        usual = [x for row, x in zip(rows, methods, strict=True) if is_usual(row)]
        fixed |= dict.fromkeys(usual[:1], color)
    colors = assign_colors(methods, fixed)
    return {row.name: colors[x] for row, x in zip(rows, methods, strict=True)}


def is_tradeoff(rows: Sequence[Summary]) -> bool:
    """Return whether the rows are those of ``tradeoff``, whose methods are families."""
    names = {split_label(row.label)[0] for row in rows}
    families = {place[0] for row in rows if (place := place_row(row))}
    return BASELINE in names and not families <= {PRESETS}


def place_row(row: Summary) -> tuple[str, str] | None:
    """Return a row's line and label in ``tradeoff``; None if it has no place there.

    A user's row joins its leading compressor.
    """
    name = split_label(row.label)[0]
    if name in SIZES:
        return SIZES[name][:2]
    if (leading := _COMPRESSOR.search(name)) is None:
        return None
    family = leading[1]
    is_alone = re.fullmatch(r"\w+\(([^()]*)\)", name)
    if any(size.family == family for size in SIZES.values()):
        family += "()"
    return family, is_alone[1] if is_alone else name


def find_family(row: Summary) -> str:
    """Return the name of a row's line in ``tradeoff``; empty if it has none."""
    place = place_row(row)
    return place[0] if place else ""
