"""A long run stays as cheap as a short one."""

from time import time
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, RecordDict

from fl_lowrank.downlink.store import MAX_BYTES_VARIABLE
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.strategies.nodes import reply_watch
from fl_lowrank.tools.testing import LOST, Fault, Faults, LoopbackGrid
from tests.support.downlink_runs import broadcast_in
from tests.support.fleet import WEIGHTS, Fleet, create_messages
from tests.support.owners import describe, shrink
from tests.support.small_runs import app_of, logged, record_of


def record_broadcasts(nodes):
    broadcasts = []
    nodes.on_request = lambda m: broadcasts.extend(filter(None, [broadcast_in(m)]))
    return broadcasts


@pytest.mark.parametrize("style", ["together", "one by one", "resumed"])
def test_no_number_of_references_causes_first_messages(tmp_path, style):
    nodes = LoopbackGrid(app_of(shrink), 20)
    path = tmp_path / "run.ckpt" if style == "resumed" else None
    settings = {"uplink": "f16()", "downlink": "natural()", "checkpoint": path}
    grid = CompressedGrid(nodes, **settings)
    broadcasts = record_broadcasts(nodes)
    counts = []
    for round_ in range(1, 11):
        bit = 2**round_ // 4  # in rounds 2 to 6, no two clients miss the same rounds
        present = [node for i, node in enumerate(nodes.node_ids) if not i & bit]
        broadcasts.clear()
        for part in zip(present) if style == "one by one" else [present]:
            grid.send_and_receive(create_messages(part, round_))
        counts.append(len({sent.reference for sent in broadcasts}))
        if path:
            grid.save()
            grid = CompressedGrid(nodes, resume=path, **settings)
    assert counts[-1] == 20
    assert set(map(describe, broadcasts)) == {"delta"}


@pytest.mark.parametrize("is_frozen", [True, False])
def test_disconnected_clients_are_limited_by_bytes(is_frozen):
    nodes = LoopbackGrid(app_of(lambda arrays, client: arrays), 12)
    grid = CompressedGrid(nodes)
    broadcasts = record_broadcasts(nodes)
    with logged() as lines:
        for round_ in range(12):
            present = nodes.node_ids[round_ % 6 :: 6]
            nodes.offline = set(nodes.node_ids) - set(present)
            moved = WEIGHTS + 0.01 * round_ * WEIGHTS[::-1]
            backbone = np.sign(WEIGHTS) if is_frozen else moved
            arrays = record_of(backbone=backbone, head=moved[:4])
            config = ConfigRecord({"server-round": round_ + 1})
            content = RecordDict({"arrays": arrays, "config": config})
            grid.send_and_receive([Message(content, node, "train") for node in present])
            store = grid._run.state.downlink.server.store
            assert store.ram_bytes <= 3 * (backbone.nbytes + moved[:4].nbytes)
    assert set(map(describe, broadcasts[12:])) == {"delta" if is_frozen else "first"}
    assert sum(MAX_BYTES_VARIABLE in line for line in lines) == (not is_frozen)


def test_the_oldest_and_the_newest_unanswered_requests_stay():
    nodes = Fleet(1)
    grid = CompressedGrid(nodes)
    grid.send_and_receive(create_messages(nodes.node_ids, 1))
    nodes.pull_messages = lambda ids: []  # the replies are on their way
    ids = []
    for round_ in range(2, 22):
        ids += grid.push_messages(create_messages(nodes.node_ids, round_))
        assert not grid.pull_messages(ids[-1:])
    messages = grid._run.state.in_flight.messages
    assert len({sent.read_model for sent in messages} - {None}) == 8

    del nodes.pull_messages
    replies = [reply for id_ in ids for reply in grid.pull_messages([id_])]
    # The last request is still awaited.
    assert [r.has_error() for r in replies] == 4 * [False] + 11 * [True] + 5 * [False]


def leave_requests_behind(still_polls):
    """Let one of two clients leave in each round; return the grid and the requests."""
    nodes = Fleet(21)
    grid = CompressedGrid(nodes)
    ids = []
    for round_, node in enumerate(nodes.node_ids[1:], 1):
        nodes.offline = set(nodes.node_ids[1:]) - {node}
        assert node in grid.get_node_ids()
        ids += grid.push_messages(create_messages([node], round_))
        with patch.object(nodes, "pull_messages", return_value=[]):
            assert not grid.pull_messages(ids if still_polls else ids[-1:])
    nodes.offline.clear()
    return grid, ids


@pytest.mark.parametrize(("still_polls", "num_lost"), [(False, 3), (True, 0)])
def test_the_total_of_unanswered_requests_follows_the_fleet(
    still_polls, num_lost, monkeypatch
):
    """Eight requests stay for each of two clients, and the last is still awaited."""
    # As in a deployment, where the nodes return before their grace period ends.
    monkeypatch.setattr(reply_watch, "list_disconnected", lambda *_: set())
    grid, ids = leave_requests_behind(still_polls)
    errors = [reply.has_error() for id_ in ids for reply in grid.pull_messages([id_])]
    assert errors == num_lost * [True] + (20 - num_lost) * [False]


def test_departures_do_not_displace_the_request_of_a_connected_straggler():
    nodes = Fleet(21)
    grid = CompressedGrid(nodes)
    ids = []
    for round_, node in enumerate(nodes.node_ids, 1):
        nodes.offline = set(nodes.node_ids[1:]) - {node}
        assert node in grid.get_node_ids()
        ids += grid.push_messages(create_messages([node], round_))
        with patch.object(nodes, "pull_messages", return_value=[]):
            assert not grid.pull_messages(ids[-1:])
    nodes.offline.clear()
    errors = [reply.has_error() for id_ in ids for reply in grid.pull_messages([id_])]
    assert errors == [False] + 4 * [True] + 16 * [False]


def push_now(grid, node, round_):
    """Push a message that is new by the grid's clock."""
    (message,) = create_messages([node], round_)
    message.metadata.created_at = grid.unix_time()
    with patch("time.time", return_value=grid.unix_time()):
        return grid.push_messages([message])


class Silent(Faults):
    def at(self, exchange, node, attempt):
        return Fault(request=LOST)


@pytest.mark.parametrize("pulls", [True, False])
@pytest.mark.parametrize("uplink", ["auto", None])
def test_requests_to_departed_clients_expire(pulls, uplink):
    days = 0
    nodes = LoopbackGrid(app_of(shrink), 20, clock=lambda: time() + 86_400 * days)
    grid = CompressedGrid(nodes, uplink)
    grid.begin(record_of(w=WEIGHTS))
    nodes.faults = Silent()
    nodes.pull_messages = lambda ids: []
    for node in nodes.node_ids:
        ids = push_now(grid, node, days + 1)
        if pulls:
            grid.pull_messages(ids)
        nodes.offline.add(node)
        days += 1
        assert [sent.id for sent in grid._run.state.in_flight.messages] == ids


def test_a_push_does_not_end_a_request_for_which_another_call_waits():
    days = 0

    class Interrupted(LoopbackGrid):
        def send_and_receive(self, messages, timeout=None):
            nonlocal days
            replies = super().send_and_receive(messages)
            if replies[0].content.array_records:  # as another thread would
                days = 2
                push_now(grid, self.node_ids[1], 1)
            return replies

    nodes = Interrupted(app_of(shrink), 2, clock=lambda: time() + 86_400 * days)
    grid = CompressedGrid(nodes)
    (reply,) = grid.send_and_receive(create_messages(nodes.node_ids[:1], 1))
    assert reply.content["arrays"]["w"].shape == WEIGHTS.shape


@pytest.mark.parametrize("resumes", [False, True])
def test_a_client_without_state_is_sent_deltas_at_growing_intervals(tmp_path, resumes):
    nodes = Fleet(1)
    path = tmp_path / "run.ckpt" if resumes else None
    grid = CompressedGrid(nodes, checkpoint=path)
    with_delta = []
    for round_ in range(1, 17):
        if round_ < 10:
            nodes.forget(nodes.node_ids[0])
        nodes.broadcasts.clear()
        grid.send_and_receive(create_messages(nodes.node_ids, round_))
        if describe(nodes.broadcasts[0]) == "delta":
            with_delta.append(round_)
        assert len(nodes.broadcasts) == (2 if round_ in (2, 3, 5, 8) else 1)
        if resumes:
            grid.save()
            grid = CompressedGrid(nodes, checkpoint=path, resume=path)
    assert with_delta == [2, 3, 5, 8, 13, 14, 15, 16]
    assert nodes.calls[0] == 16
