"""Tests for socket byte estimates. `tests/deployment` compares with real sockets."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from fl_lowrank.flower.coalescing import coalesce, estimate_socket_bytes


def object_sizes(obj: Any) -> Iterator[int]:
    """Yield the size in bytes of each object that Flower serializes."""
    yield len(obj.deflate())
    for child in (obj.children or {}).values():
        yield from object_sizes(child)


@pytest.mark.parametrize(
    ("num_arrays", "size"),
    [(0, 1), (1, 3), (122, 500), (100, 10_000), (2, 3_000_000)],
)
@pytest.mark.parametrize("coalesced", [False, True])
@pytest.mark.quick_cases("False-0-1", "True-122-500")
def test_all_objects_are_counted(num_arrays: int, size: int, coalesced: bool) -> None:
    arrays = {f"w{i}": Array(np.arange(i, i + size, 1.0)) for i in range(num_arrays)}
    content = RecordDict(
        {
            "arrays": ArrayRecord(arrays),
            "config": ConfigRecord({"lr": 0.1, "names": ["a", "bc"], "x": b"request"}),
            "metrics": MetricRecord({"loss": [0.1, 0.2], "num-examples": 3}),
        }
    )
    sizes = list(object_sizes(coalesce(content) if coalesced else content))
    empty = estimate_socket_bytes(None, "up")
    found = estimate_socket_bytes(content, "up", coalesced=coalesced)
    assert found.down - empty.down == 196 * len(sizes)
    estimated = found.up - empty.up - 1043 * len(sizes)
    assert estimated == pytest.approx(sum(sizes), rel=0.02, abs=100)
    down = estimate_socket_bytes(content, "down", coalesced=coalesced)
    assert down.up - estimate_socket_bytes(None, "down").up == 931 * len(sizes)
    assert down.down > estimated
