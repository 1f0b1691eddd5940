"""The table of a run's costliest arrays, in the terms of the compared setting."""

from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase
from typing import Any

from fl_lowrank.plan.rules import Reason
from fl_lowrank.strategies.reporting.advice import format_array_table

from .layout import wrap_text
from .record import RunRecord

_NUM_ARRAYS = 4
#: `format_array_table` cuts longer names.
_MAX_NAME = 60


def format_costly_arrays(
    run: RunRecord, arguments: Mapping[str, Any], *, may_compress_more: bool
) -> str:
    """Return the table for a run with these arguments of ``Compressed``, or nothing."""
    if not (rows := _select_rows(run)):
        return ""
    names = {row["array"] for row in run.arrays}
    for row in rows:
        row["array"] = _shorten_name(row["array"], names)
        spec = arguments[f"{row['direction']}link"]
        if row["reason"] == Reason.DEFAULT and spec == "auto":
            row["explanation"] = row["explanation"].replace("spec string", "preset")
        if row["setting"] == Reason.DEFAULT.rule.setting:
            stronger = "--presets compact" if spec == "auto" else "a looser spec string"
            row["setting"] = (
                f"{stronger} sends fewer bytes" if may_compress_more else ""
            )
        elif "compact" in row["setting"] and not may_compress_more:
            row["setting"] = ""
    lines = format_array_table(rows).expandtabs(2).splitlines()
    cells, reasons = lines[: len(rows) + 1], lines[len(rows) + 1 :]
    return "\n".join([*cells, *(wrap_text(line, indent="    ") for line in reasons)])


def _select_rows(run: RunRecord) -> list[dict[str, Any]]:
    """Return the costliest arrays of all federations, each with its costliest plan."""
    plans: dict[tuple[str, ...], dict[str, Any]] = {}
    for row in run.arrays:
        key = row["direction"], row["array"], row["mode"], row["explanation"]
        total = plans.setdefault(key, row | {"bytes": 0, "bytes_dense": 0})
        total["bytes"] += row["bytes"]
        total["bytes_dense"] += row["bytes_dense"]
    arrays: dict[tuple[str, str], dict[str, Any]] = {}
    for row in sorted(plans.values(), key=lambda row: -row["bytes"]):
        arrays.setdefault((row["direction"], row["array"]), row)
    return [row for row in arrays.values() if row["bytes"]][:_NUM_ARRAYS]


def _shorten_name(name: str, names: Collection[str]) -> str:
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
