"""Formats the table of costly arrays, for the log and for ``compare``."""

from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from ..ledger import Direction
from .formatting import format_size

DIRECTION_NAMES: dict[Direction, str] = {"up": "uplink", "down": "downlink"}
_MAX_NAME = 60


def format_array_table(
    rows: Sequence[Mapping[str, Any]], arrays: Collection[str]
) -> str:
    """Format rows of `Ledger.arrays`, followed by what each of their reasons means.

    ``arrays`` are the names of all arrays, for `shorten_name`.
    """
    cells: list[tuple[str, ...]] = [
        ("direction", "array", "sent", "instead of", "mode", "reason")
    ]
    causes = dict[tuple[str, str, str], list[str]]()  # with the names of their arrays
    for row in rows:
        name = repr(shorten_name(row["array"], arrays)) if row["array"] else "-"
        key = row["reason"], row["explanation"], row["setting"]
        causes.setdefault(key, []).append(name)
        sizes = (format_size(row[key]) for key in ("bytes", "bytes_dense"))
        cells.append(
            (
                DIRECTION_NAMES[row["direction"]],
                name,
                *sizes,
                row["mode"],
                row["reason"],
            )
        )
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = [
        "  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in cells
    ]
    for (reason, explanation, setting), names in causes.items():
        subject = ", ".join(dict.fromkeys(names))
        if len(set(names)) > 1:
            subject = f"each of {subject}"
        line = f"{reason}: {subject} {explanation}."
        if setting:
            line += f" To change that: {setting}."
        lines.append(line)
    return "\n".join(f"\t{line}" for line in lines)


def shorten_name(name: str, names: Collection[str]) -> str:
    """Replace part of a long name by ``*``, so that it matches few of the others.

    The result is a pattern for ``exact=``, or for a rule of a spec string.
    """
    if len(name) <= _MAX_NAME:
        return name
    kept = _MAX_NAME - 1
    tail = name[-kept:]
    patterns = [f"*{tail[i:]}" for i in reversed(range(kept)) if tail[i] == "."]
    patterns += [f"{name[:size]}*{name[size - kept :]}" for size in range(kept)]
    return min(patterns, key=lambda x: sum(fnmatchcase(other, x) for other in names))
