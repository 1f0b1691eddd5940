"""Parse edge lists, as written by hand, by spreadsheets or by networkx."""

import math
import os
import re
from collections.abc import Iterable
from pathlib import Path

from fl_lowrank.errors import SettingError
from fl_lowrank.parsing.characters import normalize_characters

from ..data.reading import ERROR_CELL, read_lines, strip_comment

type Edge = tuple[int, int]

_LONGEST_SHOWN = 60
_NUMBER = re.compile(r"(?<![\w.])[\d.]")
#: Two vertices joined by a dash or an arrow.
_JOINED = re.compile(r"(\d+)\s*-+>?\s*(\d+)(?![\d.])")
_SEPARATOR = re.compile(r"[,;\t]")
_GROUP = re.compile(r"[(\[]([^()\[\]]*)[)\]]")
#: Edge attributes as networkx writes them, e.g. {'weight': 0.5}.
_ATTRIBUTES = re.compile(r"\{[^{}]*\}")


def read_edges(text: str) -> list[Edge]:
    """Parse an edge list such as ``0-1,1-2``, or the file with that name.

    A row may hold several edges, or one edge and a weight, which is ignored. The first
    row of a file may be a header without numbers. If the header's first field is empty,
    the first column is a row index, and is ignored.
    """
    path = Path(text.strip())
    is_file = os.path.isfile(path)
    lines = read_lines(path) if is_file else text.splitlines()
    rows = [
        (number, row)
        for number, line in enumerate(lines, 1)
        if (row := strip_comment(normalize_characters(line)).strip(" \t,;"))
    ]
    if is_file and rows and _is_header(rows[0][1]):
        header = lines[rows.pop(0)[0] - 1].lstrip("\"' ")
        if _SEPARATOR.match(header):
            rows = [(i, _SEPARATOR.split(row, maxsplit=1)[-1]) for i, row in rows]
    found: list[Edge] = []
    num_columns = 0
    for number, row in rows:
        for entries in _split(row):
            where = f"row {number}: " if is_file else ""
            found.append(_edge(entries, where, row))
            # Rows of different lengths would be adjacency lists, not weighted edges.
            if len(entries) != (num_columns := num_columns or len(entries)):
                msg = (
                    f"{where}expected {num_columns} numbers as in the rows before, "
                    f"found {shortened(row)}"
                )
                raise SettingError(msg)
    if not found:
        msg = "the graph has no edges; for a single model use complete:1"
        raise SettingError(msg)
    if min(map(min, found)) > 0:
        msg = "vertices must be numbered from 0, but vertex 0 has no edge"
        raise SettingError(msg)
    return found


def _is_header(row: str) -> bool:
    return not (_NUMBER.search(row) or ERROR_CELL.search(row))


def _split(row: str) -> Iterable[list[str]]:
    """Split a row into edges, each a list of its fields."""
    row = _ATTRIBUTES.sub("", row)
    if groups := _GROUP.findall(row):
        return [_entries(group) for group in groups]
    if _JOINED.search(row):
        words = re.split(r"[,;\s]+", _JOINED.sub(r"\1-\2", row))
        return [word.split("-") if word.count("-") == 1 else [word] for word in words]
    if (row.count(";"), row.count(",")) == (2, 1):
        row = row.replace(",", ".")  # a decimal comma in the weight, as in 0;1;0,5
    parts = [_entries(part) for part in re.split("[,;]", row)]
    return [_entries(row)] if any(len(part) < 2 for part in parts) else parts


def _entries(text: str) -> list[str]:
    return [entry.strip("\"'") for entry in re.split(r"[,;\s]+", text) if entry]


def _is_number(entry: str) -> bool:
    try:
        return math.isfinite(float(entry))
    except ValueError:
        return False


def _edge(entries: list[str], where: str, row: str) -> Edge:
    if len(entries) in (2, 3) and all(map(_is_number, entries)):
        first, second = float(entries[0]), float(entries[1])
        if first.is_integer() and second.is_integer():
            return int(first), int(second)
    expected = (
        "the numbers of two vertices" if where else "pairs such as 0-1, or a file"
    )
    msg = f"{where}expected {expected}, found {shortened(row)}"
    raise SettingError(msg)


def shortened(text: str) -> str:
    """Quote a string for an error message, and truncate it if it is long."""
    return repr(text if len(text) <= _LONGEST_SHOWN else f"{text[:_LONGEST_SHOWN]}...")
