"""The bytes that each array takes in a message, with the plan that explains them."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from .causes import Cause
from .rules import USUAL_REASONS, Mode, Reason


class ArrayCost(NamedTuple):
    """An array's share of a message, and its uncompressed size."""

    name: str
    mode: Mode
    reason: Reason
    size_bytes: int
    dense_bytes: int
    cause: Cause | None = None

    def with_reason(self, why: Reason | Cause) -> ArrayCost:
        """Return this cost with another reason, or with one cause of a reason."""
        reason, cause = _split_reason(why)
        return self._replace(reason=reason, cause=cause)


def _split_reason(why: Reason | Cause) -> tuple[Reason, Cause | None]:
    return (why.reason, why) if isinstance(why, Cause) else (why, None)


def divide_group_sizes(
    groups: Iterable[tuple[tuple[str, ...], int]], dense: Mapping[str, int]
) -> Counter[str]:
    """Divide the bytes of jointly coded arrays in proportion to their dense sizes."""
    sizes = Counter[str]()
    for names, size in groups:
        total = max(sum(dense[name] for name in names), 1)  # arrays may be empty
        for name in names:
            sizes[name] += size * dense[name] // total
    return sizes


def explain_precision(
    costs: Iterable[ArrayCost], why: Reason | None
) -> list[ArrayCost]:
    """Give the usual arrays the reason for which the server has raised precision."""
    return [
        c.with_reason(why) if why and c.reason in USUAL_REASONS else c for c in costs
    ]


def list_uncompressed(sizes: Mapping[str, int], why: Reason | Cause) -> list[ArrayCost]:
    """Return the costs of arrays in a message that is not compressed."""
    reason, cause = _split_reason(why)
    return [
        ArrayCost(n, Mode.EXACT, reason, size, size, cause) for n, size in sizes.items()
    ]
