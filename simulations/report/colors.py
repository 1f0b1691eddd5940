"""The color of each row, which is the same in all figures of a folder."""

import re
from collections.abc import Sequence

from fl_lowrank.compare.paper.drawing import color_rows
from fl_lowrank.compare.paper.facets import Facets
from fl_lowrank.defaults import AUTO

from ..experiments.tradeoff import BASELINE, PRESETS, SIZES
from .summary import Summary

_COMPRESSOR = re.compile(r"(\w+)\(")


def choose_colors(rows: Sequence[Summary]) -> dict[str, str]:
    """Return the color of each row by its name: that of the row's method.

    If one method without sizes is all there is, colors tell its rows apart instead.
    """
    methods = {row.name: row.facets.whole_method for row in rows}
    if is_tradeoff(rows):
        methods |= {row.name: family for row in rows if (family := find_family(row))}
    if len(set(methods.values())) == 1 and not any(row.fit for row in rows):
        methods = {name: name for name in methods}
    defaults = (
        row.name
        for row in rows
        if row.is_default or row.facets.method == AUTO or methods[row.name] == PRESETS
    )
    return color_rows(methods, (x.name for x in rows if x.is_uncompressed), defaults)


def is_tradeoff(rows: Sequence[Summary]) -> bool:
    """Return whether the rows are those of ``tradeoff``, whose methods are families."""
    names = {row.facets.method for row in rows}
    families = {place[0] for row in rows if (place := place_row(row))}
    return BASELINE in names and not families <= {PRESETS}


def place_row(row: Summary) -> tuple[str, str] | None:
    """Return a row's line and label in ``tradeoff``; None if it has no place there.

    A user's row joins its leading compressor.
    """
    facets = row.facets
    if facets.method in SIZES:
        return SIZES[facets.method][:2]
    name = facets.spec or facets.method
    if (leading := _COMPRESSOR.search(name)) is None:
        return None
    family = leading[1]
    is_alone = re.fullmatch(r"\w+\(([^()]*)\)", name)
    if any(size.family == family for size in SIZES.values()):
        family += "()"
    if facets.feedback:
        family = Facets(family, feedback=facets.feedback).whole_method
    return family, is_alone[1] if is_alone else name


def find_family(row: Summary) -> str:
    """Return the name of a row's line in ``tradeoff``; empty if it has none."""
    place = place_row(row)
    return place[0] if place else ""
