"""Sizes of a message's objects; `tests/deployment` holds the rest against sockets."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from fl_lowrank.flower.coalescing import coalesce, estimate_socket_bytes


def objects(thing: Any) -> Iterator[int]:
    """Bytes of each object that Flower makes of a content."""
    yield len(thing.deflate())
    for child in (thing.children or {}).values():
        yield from objects(child)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("num_arrays", "size"),
    [(0, 1), (1, 3), (122, 500), (100, 10_000), (2, 3_000_000)],
)
@pytest.mark.parametrize("coalesced", [False, True])
def test_all_objects_are_counted(num_arrays: int, size: int, coalesced: bool) -> None:
    arrays = {f"w{i}": Array(np.arange(i, i + size, 1.0)) for i in range(num_arrays)}
    content = RecordDict(
        {
            "arrays": ArrayRecord(arrays),
            "config": ConfigRecord({"lr": 0.1, "names": ["a", "bc"], "x": b"request"}),
            "metrics": MetricRecord({"loss": [0.1, 0.2], "num-examples": 3}),
        }
    )
    sizes = list(objects(coalesce(content) if coalesced else content))
    nothing = estimate_socket_bytes(None, "up")
    found = estimate_socket_bytes(content, "up", coalesced=coalesced)
    assert found.down - nothing.down == 196 * len(sizes)
    estimated = found.up - nothing.up - 1043 * len(sizes)
    assert estimated == pytest.approx(sum(sizes), rel=0.02, abs=100)
    down = estimate_socket_bytes(content, "down", coalesced=coalesced)
    assert down.up - estimate_socket_bytes(None, "down").up == 931 * len(sizes)
    assert down.down > estimated
