"""Tests for socket byte estimates. test_sockets.py compares with real sockets."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

from fl_lowrank.flower import internals
from fl_lowrank.flower.chunks import cut_into_chunks
from fl_lowrank.flower.coalescing import coalesce
from fl_lowrank.flower.socket_bytes import estimate_socket_bytes
from fl_lowrank.tools.testing.transport import become_server
from tests.support.flower_objects import list_object_sizes


def list_sent_sizes(content: RecordDict, form: str) -> list[int]:
    """Return the size of each object that Flower sends for a message's content."""
    become_server(1)
    message = Message(coalesce(content) if form == "coalesced" else content, 7, "train")
    if form != "plain":
        (message,) = cut_into_chunks([message])
    return list_object_sizes(message.content)


@pytest.mark.parametrize(
    ("num_arrays", "size"),
    [(0, 1), (1, 3), (1, 40_000), (122, 500), (100, 10_000), (2, 3_000_000)],
)
@pytest.mark.parametrize("form", ["plain", "cut", "coalesced"])
def test_all_objects_are_counted(num_arrays: int, size: int, form: str) -> None:
    arrays = {f"w{i}": Array(np.arange(i, i + size, 1.0)) for i in range(num_arrays)}
    content = RecordDict(
        {
            "arrays": ArrayRecord(arrays),
            "config": ConfigRecord({"lr": 0.1, "names": ["a", "bc"], "x": b"request"}),
            "metrics": MetricRecord({"loss": [0.1, 0.2], "num-examples": 3}),
        }
    )
    sizes = list_sent_sizes(content, form)
    options = {"coalesced": form == "coalesced", "is_plain": form == "plain"}
    empty = estimate_socket_bytes(None, "up")
    found = estimate_socket_bytes(content, "up", **options)
    assert found.down - empty.down == 196 * len(sizes)
    estimated = found.up - empty.up - 1043 * len(sizes)
    assert estimated == pytest.approx(sum(sizes), rel=0.02, abs=100)
    down = estimate_socket_bytes(content, "down", **options)
    assert down.up - estimate_socket_bytes(None, "down").up == 931 * len(sizes)
    assert down.down > estimated


def test_records_that_no_longer_fit_one_config_are_counted() -> None:
    records = {f"r{i}": ArrayRecord([np.full(7000, i, "f8")]) for i in range(9)}
    content = RecordDict(records)
    found = estimate_socket_bytes(content, "up", coalesced=True)
    num_objects = (found.down - estimate_socket_bytes(None, "up").down) / 196
    assert num_objects == len(list_sent_sizes(content, "coalesced")) == 2 + 5


def test_the_estimate_does_not_depend_on_flowers_chunk_cache(monkeypatch) -> None:
    """A simulation cuts no message, so it must not warn that it cannot cut."""
    content = RecordDict({"arrays": ArrayRecord([np.zeros(100_000, "f4")])})
    expected = estimate_socket_bytes(content, "down", coalesced=True)
    monkeypatch.setattr(internals, "_CHUNK_CACHE", "_former_cache")
    assert estimate_socket_bytes(content, "down", coalesced=True) == expected
