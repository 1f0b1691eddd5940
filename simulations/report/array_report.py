"""The table of uplink bytes per array of the model."""

import math
from collections import Counter

from ..errors import SimulationError
from ..server.array_sizes import merge_groups
from .frozen import list_frozen
from .summary import FLOAT32_BYTES, Summary
from .tables import ResultTable


def array_table(summary: Summary) -> ResultTable:
    """Break down the average uplink message of a setting by array.

    The average is over all clients, rounds and seeds. Arrays that are encoded as one
    vector share a row. Raises `SimulationError` for result files of earlier releases,
    which do not record these sizes.
    """
    rounds = [e for run in summary.runs for e in run if e.get("array_bytes")]
    num_messages = sum(entry["num_replies"] for entry in rounds)
    if not num_messages:
        raise SimulationError(
            f"{summary.name}: the result files have no sizes per array, which earlier "
            "releases did not record; run the experiment again."
        )
    measured: Counter[tuple[str, ...]] = Counter()
    for entry in rounds:
        for names, size in entry["array_bytes"].items():
            measured[tuple(names.split(", "))] += size
    sizes = merge_groups(measured)
    total = sum(entry["bytes_up"] for entry in rounds)
    shapes = dict(summary.config.get("arrays", {}))
    for name in list_frozen(summary.config):  # an ordinary app never returns them
        shapes[name] = [0]
    headers = [
        *("Entries", "Bytes in\nfloat32", "Bytes\nsent"),
        *("Share of\nmessage", "Compression\nratio"),
    ]
    table = ResultTable(headers, title=summary.name, label_header="Array")
    for names, size in sizes.items():
        numel = sum(math.prod(shapes.get(name, ())) for name in names.split(", "))
        _add_row(table, _group_label(names), numel, size / num_messages, size / total)
    envelope = total - sum(sizes.values())
    _add_row(table, "envelope", 0, envelope / num_messages, envelope / total)
    numel = sum(map(math.prod, shapes.values()))
    _add_row(table, "total", numel, total / num_messages, 1.0)
    return table


def _add_row(
    table: ResultTable, name: str, numel: int, size: float, share: float
) -> None:
    dense = FLOAT32_BYTES * numel
    numbers = (f"{numel:,}", f"{dense:,}") if numel else ("", "")
    ratio = f"{dense / size:.1f}x" if numel and size else ""
    table.add_row(name, *numbers, f"{size:,.0f}", f"{share:.1%}", ratio)


def _group_label(names: str) -> str:
    first, *others = names.split(", ")
    return f"{first} and {len(others)} more" if others else first
