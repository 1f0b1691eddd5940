"""The table of a run's costliest arrays, in the terms of the compared setting."""

from collections.abc import Mapping
from typing import Any

from fl_lowrank.plan.rules import Reason
from fl_lowrank.strategies.reporting.array_table import format_array_table

from ..record import RunRecord
from .layout import wrap_text

_NUM_ARRAYS = 4


def format_costly_arrays(
    run: RunRecord, arguments: Mapping[str, Any], *, may_compress_more: bool
) -> str:
    """Return the table for a run with these arguments of ``Compressed``, or nothing."""
    if not (rows := _select_rows(run)):
        return ""
    for row in rows:
        spec = arguments[f"{row['direction']}link"]
        if row["setting"] == Reason.DEFAULT.rule.setting:
            stronger = "--presets compact" if spec == "auto" else "a looser spec string"
            row["setting"] = (
                f"{stronger} sends fewer bytes" if may_compress_more else ""
            )
        elif "compact" in row["setting"] and not may_compress_more:
            row["setting"] = ""
    table = format_array_table(rows, {row["array"] for row in run.arrays})
    lines = table.expandtabs(2).splitlines()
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
