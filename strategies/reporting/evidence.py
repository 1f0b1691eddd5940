"""Checks that a cause accounts for the bytes, before the log blames a low ratio on it.

The ``rows`` of each function are those that `Ledger.arrays` returns for one direction.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from fl_lowrank.defaults import MAX_FLOOR_RATIO, SIZE_FLOOR
from fl_lowrank.plan.rules import Mode, Reason

from ..ledger import Direction, Ledger

#: A smaller cost is below Flower's own overhead for two messages.
MIN_BYTES = 1 << 14

type _Rows = Sequence[Mapping[str, Any]]


def is_due_to_size_floor(
    ledger: Ledger, direction: Direction, rows: _Rows, float_bytes: int
) -> bool:
    """Return whether the size floor accounts for at least half of a direction's bytes.

    The floor accounts for at most its target in each message, and only for arrays that
    are compressed. ``float_bytes`` is the size of the model's floating-point arrays.
    """
    target = min(SIZE_FLOOR, MAX_FLOOR_RATIO * float_bytes)
    compressed: int = sum(
        row["bytes"]
        for row in rows
        if row["mode"] == Mode.COMPRESSED and row["reason"] != Reason.INITIAL
    )
    sent, _ = ledger.count_traffic(direction)
    return 2 * min(target * _count_messages(ledger, direction), compressed) >= sent


def is_due_to_small_model(
    ledger: Ledger, direction: Direction, rows: _Rows, float_bytes: int
) -> bool:
    """Return whether a small, lossless model accounts for a direction's arrays.

    Its floating-point arrays, of ``float_bytes``, must make up at least half of them.
    """
    sent = sum(row["bytes"] for row in rows if row["reason"] != Reason.OVERHEAD)
    if sent <= MIN_BYTES:
        return True
    model_bytes = float_bytes * _count_messages(ledger, direction)
    return 2 * model_bytes >= sent and not is_due_to_dtypes(rows)


def is_due_to_dtypes(rows: _Rows) -> bool:
    """Return whether most bytes belong to arrays that are not floating-point."""
    reasons = Reason.OPAQUE, Reason.INTEGER
    others: int = sum(row["bytes"] for row in rows if row["reason"] in reasons)
    total: int = sum(row["bytes"] for row in rows)
    return 2 * others > total


def _count_messages(ledger: Ledger, direction: Direction) -> int:
    """Count a direction's messages, except the kinds that hold no arrays."""
    return sum(
        sums.num_messages
        for (_, own, _), sums in ledger.totals.items()
        if own == direction and sums.size_bytes
    )
