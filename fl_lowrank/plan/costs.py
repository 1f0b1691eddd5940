"""The bytes that each array takes in a message, with the plan that explains them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from .rules import Mode, Reason


class ArrayCost(NamedTuple):
    """An array's share of a message, and its uncompressed size."""

    name: str
    mode: Mode
    reason: Reason
    size_bytes: int
    dense_bytes: int


def divide_group_sizes(
    groups: Iterable[tuple[tuple[str, ...], int]], dense: Mapping[str, int]
) -> Counter[str]:
    """Divide the bytes of jointly coded arrays in proportion to their dense sizes."""
    sizes = Counter[str]()
    for names, size in groups:
        total = sum(dense[name] for name in names) or 1
        for name in names:
            sizes[name] += size * dense[name] // total
    return sizes


def list_uncompressed(sizes: Mapping[str, int], reason: Reason) -> list[ArrayCost]:
    """Return the costs of arrays in a message that is not compressed."""
    return [ArrayCost(n, Mode.EXACT, reason, size, size) for n, size in sizes.items()]
