"""Downlink messages that are corrupted in transit."""

import numpy as np
import pytest
from flwr.app import Array, Message

from fl_lowrank.wire.requests import REQUEST_KEY, STYPE
from tests.support.downlink_runs import (
    RecordingGrid,
    broadcast_in,
    check_references,
    compress,
    inner,
)
from tests.support.small_runs import NUM_NODES, initial_arrays, train


@pytest.mark.parametrize("what", ["head", "payload", "cut", "empty"])
def test_a_corrupted_broadcast_costs_one_update(what: str) -> None:
    grid = RecordingGrid()
    corrupted: list[int] = []

    def corrupt(message: Message) -> None:
        sent = broadcast_in(message)
        hit = sent is not None and not sent.is_uncompressed and not corrupted
        if not hit:
            grid.record_broadcast(message)
            return
        corrupted.append(message.metadata.dst_node_id)
        record = message.content["arrays"]
        data = bytearray(record[REQUEST_KEY].data)
        if what in ("head", "payload"):
            data[{"head": 5, "payload": -20}[what]] ^= 1
        else:
            data = data[: {"cut": -3, "empty": 0}[what]]
        record[REQUEST_KEY] = Array("uint8", (len(data),), STYPE, bytes(data))

    grid.on_request = corrupt
    strategy = compress(inner())
    train(strategy, grid=grid, arrays=initial_arrays(buffers=True), num_rounds=5)
    assert len(corrupted) == 1
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 3, 4, 4, 4]
    assert grid.count_uncompressed() == NUM_NODES + 1
    check_references(grid, strategy)


def test_uncompressed_model_with_a_wrong_fingerprint_is_rejected() -> None:
    grid = RecordingGrid()
    corrupted: list[int] = []

    def corrupt(message: Message) -> None:
        if broadcast_in(message) is None or corrupted:
            grid.record_broadcast(message)
            return
        corrupted.append(message.metadata.dst_node_id)
        record = message.content["arrays"]
        record["w"] = Array(record["w"].numpy() + np.float32(1e-30))

    grid.on_request = corrupt
    strategy = compress(inner())
    train(strategy, grid=grid, arrays=initial_arrays(buffers=True), num_rounds=3)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [3, 4, 4]
    assert grid.count_uncompressed() == NUM_NODES
    check_references(grid, strategy)
