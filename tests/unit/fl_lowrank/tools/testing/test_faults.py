"""Tests for each fault that `LoopbackGrid` injects, as server and client see it."""

import logging
import time
from collections import Counter
from collections.abc import Iterator

import pytest
from flwr.app import ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fl_lowrank.flower.internals import SUPERLINK_NODE_ID, ErrorCode
from fl_lowrank.tools.testing import (
    DUPLICATED,
    LOST,
    Event,
    EventKind,
    Fault,
    Faults,
    LoopbackGrid,
    RandomFaults,
    ScriptedFaults,
    late,
)

#: Bytes that the damage faults can corrupt.
BYTES = ConfigRecord({"bytes": b"abc"})
Summary = list[tuple[str, int, int]]  # (exchange of the request, node, call count)


def counting_app() -> ClientApp:
    """Count the calls of a node in its state, and reply with the count."""
    app = ClientApp()

    def count(message: Message, context: Context) -> Message:
        calls = int(context.state.get("count", {"calls": 0})["calls"]) + 1
        context.state["count"] = ConfigRecord({"calls": calls})
        metrics = {"calls": calls, "node": int(context.node_config["partition-id"])}
        content = RecordDict({"metrics": MetricRecord(metrics), "other": BYTES})
        return Message(content, reply_to=message)

    app.train()(count)
    app.evaluate()(count)
    return app


def exchange(
    grid: LoopbackGrid, kind: str = "train", ttl: float | None = None
) -> list[Message]:
    """Send a request to each node, with the exchange number as its group ID."""
    group_id = str(grid.exchange + 1)
    return grid.send_and_receive(
        [
            Message(
                RecordDict({"other": BYTES}), node_id, kind, group_id=group_id, ttl=ttl
            )
            for node_id in grid.node_ids
        ]
    )


def summarize(replies: list[Message]) -> Summary:
    metrics = [reply.content["metrics"] for reply in replies]
    return [
        (reply.metadata.group_id, m["node"], m["calls"])
        for reply, m in zip(replies, metrics, strict=True)
    ]


def calls_saved(grid: LoopbackGrid) -> list[int]:
    states = [grid.contexts[node_id].state for node_id in grid.node_ids]
    return [state["count"]["calls"] if "count" in state else 0 for state in states]


def scripted(fault: Fault, num_nodes: int = 2) -> LoopbackGrid:
    """Return a grid that injects ``fault`` at node 0 in exchange 1."""
    faults = ScriptedFaults({(1, 0): fault})
    return LoopbackGrid(counting_app(), num_nodes, faults=faults)


def test_lost_request_never_reaches_the_client() -> None:
    grid = scripted(Fault(request=LOST))
    assert summarize(exchange(grid)) == [("1", 1, 1)]
    assert calls_saved(grid) == [0, 1]
    assert grid.counts()[EventKind.REQUEST_LOST] == 1
    # The lost request still counts as sent.
    assert [m.direction for m in grid.messages] == ["down", "down", "up"]
    assert summarize(exchange(grid)) == [("2", 0, 1), ("2", 1, 2)]


def test_lost_reply_leaves_the_client_state_changed() -> None:
    grid = scripted(Fault(reply=LOST))
    assert summarize(exchange(grid)) == [("1", 1, 1)]
    assert calls_saved(grid) == [1, 1]
    assert grid.counts()[EventKind.REPLY_LOST] == 1
    assert [m.direction for m in grid.messages] == ["down", "down", "up", "up"]


def test_duplicated_request_is_handled_twice() -> None:
    grid = scripted(Fault(request=DUPLICATED))
    replies = exchange(grid)
    assert sorted(summarize(replies)) == [("1", 0, 1), ("1", 0, 2), ("1", 1, 1)]
    first, second = (r for r in replies if r.content["metrics"]["node"] == 0)
    assert first.metadata.reply_to_message_id == second.metadata.reply_to_message_id
    assert first.metadata.message_id != second.metadata.message_id
    assert calls_saved(grid) == [2, 1]
    assert grid.counts()[EventKind.REQUEST_DUPLICATED] == 1
    assert grid.counts()[EventKind.REQUEST_DELIVERED] == 3


def test_duplicated_reply_is_the_same_reply_twice() -> None:
    grid = scripted(Fault(reply=DUPLICATED))
    replies = exchange(grid)
    assert summarize(replies) == [("1", 0, 1), ("1", 0, 1), ("1", 1, 1)]
    assert replies[0].metadata == replies[1].metadata
    assert replies[0].content is not replies[1].content
    assert calls_saved(grid) == [1, 1]
    assert grid.counts()[EventKind.REPLY_DUPLICATED] == 1
    assert grid.counts()[EventKind.REPLY_DELIVERED] == 3


def test_delayed_request_is_handled_before_the_newer_one() -> None:
    grid = scripted(Fault(request=late(2)))
    assert summarize(exchange(grid)) == [("1", 1, 1)]
    assert summarize(exchange(grid)) == [("2", 0, 1), ("2", 1, 2)]
    # Node 0 gets the old request before the new one.
    assert sorted(summarize(exchange(grid))) == [("1", 0, 2), ("3", 0, 3), ("3", 1, 3)]
    assert grid.counts()[EventKind.REQUEST_DELAYED] == 1


def test_delayed_reply_arrives_in_a_later_exchange() -> None:
    grid = scripted(Fault(reply=late(1)))
    assert summarize(exchange(grid)) == [("1", 1, 1)]
    assert calls_saved(grid) == [1, 1]
    replies = exchange(grid)
    assert sorted(summarize(replies)) == [("1", 0, 1), ("2", 0, 2), ("2", 1, 2)]
    assert grid.counts()[EventKind.REPLY_DELAYED] == 1
    assert len(exchange(grid)) == 2


def test_duplicate_reply_may_arrive_late() -> None:
    grid = scripted(Fault(reply=(0, 1)))
    assert ("1", 0, 1) in summarize(exchange(grid))
    assert ("1", 0, 1) in summarize(exchange(grid))
    assert ("1", 0, 1) not in summarize(exchange(grid))


def test_late_reply_waits_for_an_exchange_of_its_type() -> None:
    grid = scripted(Fault(reply=late(1)))
    exchange(grid, "train")
    assert summarize(exchange(grid, "evaluate")) == [("2", 0, 2), ("2", 1, 2)]
    assert ("1", 0, 1) in summarize(exchange(grid, "train"))


def test_late_messages_expire() -> None:
    offset = [0.0]
    faults = ScriptedFaults(
        {(1, 0): Fault(request=late(1)), (1, 1): Fault(reply=late(1))}
    )
    grid = LoopbackGrid(
        counting_app(), 2, faults=faults, clock=lambda: time.time() + offset[0]
    )
    assert exchange(grid, ttl=60.0) == []
    offset[0] = 61.0
    replies = exchange(grid, ttl=3600.0)
    assert summarize(replies) == [("2", 0, 1), ("2", 1, 2)]
    assert grid.counts()[EventKind.REQUEST_EXPIRED] == 1
    assert grid.counts()[EventKind.REPLY_EXPIRED] == 1


def test_crash_before_save_loses_reply_and_state() -> None:
    """Flower sends no error reply."""
    grid = scripted(Fault(crash="before_save"))
    assert summarize(exchange(grid)) == [("1", 1, 1)]
    assert calls_saved(grid) == [0, 1]
    assert grid.counts()[EventKind.CRASHED_BEFORE_SAVE] == 1
    assert summarize(exchange(grid)) == [("2", 0, 1), ("2", 1, 2)]


def test_crash_after_reply_delivers_the_reply_and_loses_the_state() -> None:
    grid = scripted(Fault(crash="after_reply"))
    assert summarize(exchange(grid)) == [("1", 0, 1), ("1", 1, 1)]
    assert calls_saved(grid) == [0, 1]
    assert grid.counts()[EventKind.CRASHED_AFTER_REPLY] == 1
    # The next reply repeats the call count, although its content may differ.
    assert summarize(exchange(grid)) == [("2", 0, 1), ("2", 1, 2)]


def test_lose_memory_resets_the_client_state() -> None:
    faults = ScriptedFaults({(3, 0): Fault(lose_memory=True)})
    grid = LoopbackGrid(counting_app(), 2, faults=faults)
    counts = [[calls for _, _, calls in summarize(exchange(grid))] for _ in range(4)]
    assert counts == [[1, 1], [2, 2], [1, 3], [2, 4]]
    assert grid.counts()[EventKind.MEMORY_LOST] == 1


def test_state_stays_lost_when_the_same_call_crashes() -> None:
    faults = ScriptedFaults({(2, 0): Fault(lose_memory=True, crash="after_reply")})
    grid = LoopbackGrid(counting_app(), 1, faults=faults)
    exchange(grid)
    exchange(grid)
    assert calls_saved(grid) == [0]


@pytest.mark.parametrize("cause", ["fault", "attribute"])
def test_offline_node_sends_no_reply(cause: str) -> None:
    grid = scripted(Fault(offline=cause == "fault"))
    if cause == "attribute":
        grid.offline.add(grid.node_ids[0])
    listed = grid.get_node_ids()
    assert (grid.node_ids[0] in listed) == (cause == "fault")
    request_ids: list[str] = []
    grid.on_request = lambda message: request_ids.append(message.metadata.message_id)
    assert summarize(exchange(grid)) == [("1", 1, 1)]
    assert len(request_ids) == 1
    assert calls_saved(grid) == [0, 1]
    assert grid.counts()[EventKind.UNREACHABLE] == 1
    grid.offline.clear()
    assert summarize(exchange(grid)) == [("2", 0, 1), ("2", 1, 2)]


def test_requests_to_nodes_that_have_left_get_an_id_but_no_reply() -> None:
    grid = LoopbackGrid(counting_app(), 4)
    grid.gone = set(grid.node_ids[:2])
    assert set(grid.get_node_ids()) == set(grid.node_ids[2:])
    ids = grid.push_messages([Message(RecordDict(), n, "train") for n in grid.node_ids])
    assert list(map(bool, ids)) == [True] * 4
    assert [reply.has_error() for reply in grid.pull_messages(ids)] == [False, False]
    assert calls_saved(grid) == [0, 0, 1, 1]


def test_late_request_to_an_offline_node_is_lost() -> None:
    faults = ScriptedFaults(
        {(1, 0): Fault(request=late(1)), (2, 0): Fault(offline=True)}
    )
    grid = LoopbackGrid(counting_app(), 1, faults=faults)
    assert exchange(grid) == []
    assert exchange(grid) == []
    assert calls_saved(grid) == [0]


def test_killed_client_does_not_even_report_its_exception() -> None:
    faults = ScriptedFaults({(1, 0): Fault(crash="before_save")})
    grid = LoopbackGrid(ClientApp(), 1, faults=faults)
    logging.getLogger("fl_lowrank.tools.testing.node").disabled = True
    try:
        codes = [[reply.error.code for reply in exchange(grid)] for _ in range(2)]
    finally:
        logging.getLogger("fl_lowrank.tools.testing.node").disabled = False
    assert codes == [[], [ErrorCode.CLIENT_APP_RAISED_EXCEPTION]]


def test_reply_arrives_although_its_node_leaves_before_the_pull() -> None:
    grid = LoopbackGrid(counting_app(), 2)
    requests = [Message(RecordDict(), node_id, "train") for node_id in grid.node_ids]
    message_ids = grid.push_messages(requests)
    grid.offline.add(grid.node_ids[0])
    replies = grid.pull_messages(message_ids)
    assert [reply.has_error() for reply in replies] == [False, False]
    assert calls_saved(grid) == [1, 1]
    grid.offline.clear()
    assert grid.pull_messages(message_ids) == []


def many_faults(seed: int, **changes: object) -> RandomFaults:
    settings = {
        "lose_request": 0.15,
        "lose_reply": 0.15,
        "duplicate_request": 0.15,
        "duplicate_reply": 0.15,
        "delay": 0.1,
        "crash_before_save": 0.04,
        "crash_after_reply": 0.04,
        "lose_memory": 0.02,
        "offline": 0.03,
        "damage_request": 0.05,
        "damage_reply": 0.05,
    }
    return RandomFaults(seed, **(settings | changes))


def run_with_faults(
    seed: int, num_rounds: int = 60
) -> tuple[LoopbackGrid, list[Summary]]:
    grid = LoopbackGrid(counting_app(), 5, faults=many_faults(seed))
    return grid, [summarize_with_crashes(exchange(grid)) for _ in range(num_rounds)]


def summarize_with_crashes(replies: list[Message]) -> Summary:
    """Summarize the replies of nodes. A crash appears with a call count of -1."""
    from_nodes = [m for m in replies if m.metadata.src_node_id != SUPERLINK_NODE_ID]
    found = summarize([message for message in from_nodes if message.has_content()])
    return found + [("", 0, -1)] * (len(from_nodes) - len(found))


def test_the_same_seed_gives_the_same_events() -> None:
    (one, found), (two, again) = run_with_faults(7), run_with_faults(7)
    assert one.events == two.events
    assert found == again
    assert one.messages == two.messages
    other, _ = run_with_faults(8)
    assert other.events != one.events


def test_random_faults_cover_all_kinds_and_event_counts_balance() -> None:
    grid, found = run_with_faults(3, num_rounds=200)
    counts = grid.counts()
    kinds = set(EventKind) - {
        EventKind.CLIENT_RAISED,
        EventKind.REQUEST_EXPIRED,
        EventKind.REPLY_EXPIRED,
    }
    assert set(counts) == kinds
    grid.faults = Faults()
    for _ in range(4):  # deliver the messages still in flight
        found.append(summarize_with_crashes(exchange(grid)))
    counts = grid.counts()
    sent = Counter(m.direction for m in grid.messages)
    assert sent["down"] == 204 * 5
    assert counts[EventKind.REQUEST_DELIVERED] + counts[EventKind.UNREACHABLE] == (
        sent["down"]
        - counts[EventKind.REQUEST_LOST]
        + counts[EventKind.REQUEST_DUPLICATED]
    )
    assert counts[EventKind.REQUEST_DELIVERED] == (
        counts[EventKind.HANDLED]
        + counts[EventKind.CRASHED_BEFORE_SAVE]
        + counts[EventKind.CRASHED_AFTER_REPLY]
    )
    assert sent["up"] == (
        counts[EventKind.HANDLED] + counts[EventKind.CRASHED_AFTER_REPLY]
    )
    assert counts[EventKind.REPLY_DELIVERED] == (
        sent["up"] - counts[EventKind.REPLY_LOST] + counts[EventKind.REPLY_DUPLICATED]
    )
    assert counts[EventKind.REPLY_DELIVERED] == sum(map(len, found))


@pytest.mark.parametrize(
    ("setting", "kind"),
    [
        ("lose_request", EventKind.REQUEST_LOST),
        ("duplicate_request", EventKind.REQUEST_DUPLICATED),
        ("crash_before_save", EventKind.CRASHED_BEFORE_SAVE),
        ("crash_after_reply", EventKind.CRASHED_AFTER_REPLY),
        ("lose_memory", EventKind.MEMORY_LOST),
        ("offline", EventKind.UNREACHABLE),
        ("lose_reply", EventKind.REPLY_LOST),
        ("duplicate_reply", EventKind.REPLY_DUPLICATED),
        ("damage_request", EventKind.REQUEST_DAMAGED),
        ("damage_reply", EventKind.REPLY_DAMAGED),
    ],
)
def test_fault_frequencies_match_their_probabilities(
    setting: str, kind: EventKind
) -> None:
    faults = RandomFaults(0, **{setting: 0.2})
    grid = LoopbackGrid(counting_app(), 20, faults=faults)
    for _ in range(30):
        exchange(grid)
    # 600 draws with p = 0.2 have sigma = 9.8. Allow 5 sigma; the seed is fixed.
    assert abs(grid.counts()[kind] - 120) < 49
    faulty = {e.kind for e in grid.events} - {
        EventKind.HANDLED,
        EventKind.REQUEST_DELIVERED,
        EventKind.REPLY_DELIVERED,
    }
    assert faulty == {kind}


def test_delays_are_between_one_and_the_maximum() -> None:
    faults = RandomFaults(0, delay=1.0, max_delay=2, shuffle_order=False)
    copies = {faults.at(e, n, 0).request for e in range(20) for n in range(5)}
    assert copies == {late(1), late(2)}


def test_faults_depend_only_on_seed_exchange_node_and_attempt() -> None:
    faults, same, other = many_faults(1), many_faults(1), many_faults(2)
    keys = [(e, n, a) for e in range(20) for n in range(5) for a in range(2)]
    forwards = [faults.at(*key) for key in keys]
    backwards = [same.at(*key) for key in reversed(keys)]
    assert forwards == backwards[::-1]
    assert forwards != [other.at(*key) for key in keys]
    # A second request in the same exchange draws its faults independently.
    assert any(faults.at(e, 0, 0) != faults.at(e, 0, 1) for e in range(20))


def test_replies_and_requests_arrive_in_random_order() -> None:
    def orders(shuffle: bool) -> Iterator[tuple[list[int], list[int]]]:
        grid = LoopbackGrid(
            counting_app(), 8, faults=RandomFaults(5, shuffle_order=shuffle)
        )
        for _ in range(5):
            start = len(grid.events)
            replied = [node for _, node, _ in summarize(exchange(grid))]
            handled: list[Event] = [
                e for e in grid.events[start:] if e.kind == EventKind.HANDLED
            ]
            yield [e.node for e in handled], replied

    in_order = list(range(8))
    for handled, replied in orders(shuffle=False):
        assert handled == replied == in_order
    for handled, replied in orders(shuffle=True):
        assert sorted(handled) == sorted(replied) == in_order
        assert handled != in_order
        assert replied != handled


def test_each_exchange_and_direction_is_shuffled_differently() -> None:
    orders = []
    for number, direction in ((1, "down"), (1, "up"), (2, "down")):
        arrivals = list(range(20))
        many_faults(0).shuffle(number, direction, arrivals)
        orders.append(tuple(arrivals))
    assert len(set(orders)) == 3


def test_a_message_sent_twice_is_two_requests() -> None:
    grid = scripted(Fault(reply=late(1)), num_nodes=1)
    message = Message(RecordDict(), grid.node_ids[0], "train")
    (first,) = grid.push_messages([message])
    (second,) = grid.push_messages([message])
    assert first != second
    for message_id, calls in ((first, 1), (second, 2)):
        (reply,) = grid.pull_messages([message_id])
        assert reply.metadata.reply_to_message_id == message_id
        assert reply.content["metrics"]["calls"] == calls


def test_custom_fault_policy_can_be_used_and_replaced() -> None:
    class FirstReplyOnlyLost(Faults):
        def at(self, exchange: int, node: int, attempt: int) -> Fault:
            reply = LOST if attempt == 0 else (0,)
            return Fault(request=DUPLICATED, reply=reply)

    grid = LoopbackGrid(counting_app(), 1, faults=FirstReplyOnlyLost())
    assert summarize(exchange(grid)) == [("1", 0, 2)]
    grid.faults = Faults()
    assert summarize(exchange(grid)) == [("2", 0, 3)]


def test_settings_out_of_range_are_rejected() -> None:
    with pytest.raises(ValueError, match=r"lose_reply: expected a probability.*1\.5"):
        RandomFaults(0, lose_reply=1.5)
    with pytest.raises(ValueError, match="offline: expected a probability"):
        RandomFaults(0, offline=-1)
    with pytest.raises(ValueError, match="exclude each other"):
        RandomFaults(0, crash_before_save=0.6, crash_after_reply=0.6)
    with pytest.raises(ValueError, match="max_delay: expected at least 1"):
        RandomFaults(0, max_delay=0)
    with pytest.raises(ValueError, match=r"Fault\.reply: expected delays"):
        Fault(reply=late(-1))
