"""Tests for `TimedGrid`, where training and transfers take simulated time."""

import numpy as np
import pytest
from flwr.app import Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.tools.testing import LOST, Fault, Federation, ScriptedFaults, TimedGrid
from tests.support.small_runs import app_of, record_of, train

pytest_plugins = ["fl_lowrank.tools.testing.fixtures"]

SIZE = 125_000  # 0.5 MB, or four seconds on a link of 1 Mbit/s
CLIENTS = app_of(lambda arrays, partition: {"w": arrays["w"] + 1.0}, [])


def make_requests(grid: TimedGrid, *nodes: int, ttl: float = 1e4) -> list[Message]:
    content = RecordDict({"arrays": record_of(w=np.zeros(SIZE, np.float32))})
    ids = [grid.node_ids[i] for i in nodes]
    return [Message(content, node, "train", ttl=ttl) for node in ids]


def senders(grid: TimedGrid, replies: list[Message]) -> list[int]:
    return [grid.node_ids.index(reply.metadata.src_node_id) for reply in replies]


def test_replies_arrive_after_training_and_transfer_times(
    federation: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    grid = federation(CLIENTS, 3, seconds=[30.0, 10.0, 20.0], up=1.0, down=4.0)
    monkeypatch.setattr("time.sleep", lambda seconds: pytest.fail("really waits"))
    ids = grid.push_messages(make_requests(grid, 0, 1, 2))
    assert grid.now == 0.0
    for node, seconds in ((1, 15.0), (2, 25.0), (0, 35.0)):
        assert senders(grid, grid.pull_messages(ids)) == [node]
        assert grid.now == pytest.approx(seconds, rel=0.01)
    assert grid.pull_messages(ids) == []
    assert [direction for _, direction, _ in sorted(grid.transfers)] == ["down"] * 3 + [
        "up"
    ] * 3


def test_pull_messages_blocks_on_a_reply_in_transit(federation: Federation) -> None:
    """One link needs 80 s for its reply, and the other two finish meanwhile."""

    def push_requests() -> tuple[TimedGrid, list[str]]:
        up = [0.05, 1.0, 1.0]
        grid = federation(CLIENTS, 3, seconds=[10.0, 12.0, 60.0], up=up)
        return grid, grid.push_messages(make_requests(grid, 0, 1, 2))

    grid, ids = push_requests()
    assert sorted(senders(grid, grid.pull_messages(ids))) == [0, 1, 2]
    assert grid.now == pytest.approx(90.0, rel=0.01)
    grid, ids = push_requests()
    for node, seconds in ((1, 16.0), (2, 64.0), (0, 90.0)):
        assert senders(grid, grid.pull_whole(ids)) == [node]
        assert grid.now == pytest.approx(seconds, rel=0.01)


def test_a_client_trains_one_message_after_another(federation: Federation) -> None:
    grid = federation(CLIENTS, 2, seconds=lambda i: 10.0 + i)
    assert len(grid.send_and_receive(make_requests(grid, 0, 0, 1))) == 3
    assert grid.now == pytest.approx(20.0)


def test_timeout_skips_late_clients(federation: Federation) -> None:
    grid = federation(CLIENTS, 2, seconds=[10.0, 100.0])
    assert senders(
        grid, grid.send_and_receive(make_requests(grid, 0, 1), timeout=50.0)
    ) == [0]
    assert grid.now == pytest.approx(50.0)
    assert len(grid.send_and_receive(make_requests(grid, 1))) == 1
    assert grid.now == pytest.approx(200.0)


def test_lost_message_is_awaited_until_its_ttl_expires(
    federation: Federation,
) -> None:
    faults = ScriptedFaults({(1, 0): Fault(reply=LOST)})
    grid = federation(CLIENTS, 2, seconds=10.0, faults=faults)
    ids = grid.push_messages(make_requests(grid, 0, ttl=60.0))
    assert grid.pull_messages(ids) == []
    assert grid.now == pytest.approx(60.0, abs=0.1)


@pytest.mark.parametrize("lost", [Fault(request=LOST), Fault(reply=LOST)])
def test_unregistered_client_does_not_block_the_others(
    lost: Fault, federation: Federation
) -> None:
    faults = ScriptedFaults({(1, 3): lost})
    app = app_of(lambda arrays, partition: {"w": 0.9 * arrays["w"]})
    grid = federation(app, 6, seconds=10.0, faults=faults)
    strategy = Compressed(FedBuff(3, 3, fraction_evaluate=0.0), seed=0)
    train(strategy, grid=grid, arrays=record_of(w=np.ones(9, np.float32)), num_rounds=4)
    registering = 5.0
    assert grid.now == pytest.approx(registering + 4 * 10.0)


def test_fedbuff_and_compression_save_time_with_stragglers_and_slow_links(
    federation: Federation,
) -> None:
    """The slowest of 12 clients needs ten times as long as the others."""
    seconds = [10.0] * 11 + [100.0]

    def hours(strategy: object) -> float:
        app = app_of(lambda arrays, partition: {"w": 0.9 * arrays["w"]})
        grid = federation(app, 12, seconds=seconds, up=0.5, down=5.0)
        arrays = record_of(w=np.ones(SIZE, np.float32))
        train(strategy, grid=grid, arrays=arrays, num_rounds=4)
        return grid.now / 3600.0

    synchronous = hours(FedAvg(fraction_evaluate=0.0))
    plain = hours(FedBuff(12, 12, fraction_evaluate=0.0))
    compressed = hours(Compressed(FedBuff(12, 12, fraction_evaluate=0.0), seed=0))
    assert plain < 0.5 * synchronous
    assert compressed < 0.7 * plain


def test_bandwidth_must_be_positive(federation: Federation) -> None:
    with pytest.raises(ValueError, match="above 0 Mbit/s"):
        federation(CLIENTS, 2, up=0.0)
    with pytest.raises(ValueError, match="each of 2 clients"):
        federation(CLIENTS, 2, seconds=[1.0])
