"""Which settings a repeated flag has varied, besides the method and its size."""

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from .summary import Summary


class Facets(NamedTuple):
    """The parts of a row's label.

    Attributes
    ----------
    heading : str
        The method with its size, as in "topk(fraction=?) for 2 kB".
    method : str
        The same without the size.
    sweep : dict
        The text of each swept setting's value, by run config key.
    """

    heading: str
    method: str
    sweep: dict[str, str]


def split_facets(row: Summary) -> Facets:
    """Split a row's label, and apply the user's own name for its method."""
    heading, sweep = split_sweep(row.label, row.settings)
    method = heading = heading or row.uplink_label
    if row.fit is not None:
        method = row.fit.method
        size = re.search(r" for [^()]*$", heading)
        heading = (row.method_name or method) + (size[0] if size else "")
    elif row.method_name:
        heading = row.method_name
    if row.renamed_from and not sweep:
        heading = row.name
    return Facets(heading, row.method_name or method, sweep)


def split_sweep(label: str, keys: Collection[str]) -> tuple[str, dict[str, str]]:
    """Separate the parts ``key=value`` of a label from the rest, which may be empty."""
    parts: list[str] = []
    for part in label.split(", "):
        if parts and parts[-1].count("(") > parts[-1].count(")"):
            parts[-1] += f", {part}"
        else:
            parts.append(part)
    rest, sweep = [], {}
    for part in parts:
        key, sign, value = part.partition("=")
        if sign and key in keys:
            sweep[key] = value
        else:
            rest.append(part)
    return ", ".join(rest), sweep


def list_swept_values(rows: Sequence[Summary]) -> dict[str, list[str]]:
    """Return the distinct values of each swept setting, in the order of the rows."""
    values: dict[str, dict[str, None]] = {}
    for row in rows:
        for key, value in split_facets(row).sweep.items():
            values.setdefault(key, {})[value] = None
    return {key: list(own) for key, own in values.items()}
