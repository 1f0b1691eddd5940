"""Waiting for replies on Flower's deployment grid while nodes disconnect."""

import copy
import math
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import ErrorCode, Run
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.strategies.nodes import registration, registry, sampling, waiting
from fl_lowrank.strategies.nodes.forwarding import ForwardingGrid
from fl_lowrank.strategies.nodes.lost_replies import (
    LostReplyDetector,
    create_mod_probes,
)
from fl_lowrank.strategies.nodes.reply_watch import ReplyWatch
from fl_lowrank.strategies.nodes.waiting import (
    ReplyCollector,
    await_delivery,
    send_and_receive,
)
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.support.http_network import NUM_NODES, Network
from tests.support.small_runs import (
    initial_arrays,
    logged,
    quadratic_app,
    train,
)


@pytest.mark.parametrize("timeout", [None, 3600.0, 20.0, 7.0, 0.0])
@pytest.mark.parametrize("late", [0.0, 2.5, 14.0])
def test_send_and_receive_returns_flowers_replies_no_later(
    late: float,
    timeout: float | None,
    deployed: Callable[..., Network],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = []
    for send in (deployed.send_and_receive, send_and_receive):
        grid = deployed(monkeypatch, {1: late})
        replies = send(grid, grid.requests(), timeout=timeout)
        assert not any(reply.has_error() for reply in replies)
        found.append((grid.now, sorted(r.metadata.src_node_id for r in replies)))
    (flowers, expected), (ours, nodes) = found
    assert nodes == expected
    assert ours <= min(flowers, late + 0.5)


@pytest.mark.parametrize("timeout", [None, 3600.0])
@pytest.mark.parametrize("back", [math.inf, 10.0, 5.5])
def test_disconnected_node_is_not_waited_for(
    timeout: float | None,
    back: float,
    deployed: Callable[..., Network],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node that reconnects between two polls has also lost its request."""
    grid = deployed(monkeypatch, {1: math.inf}, {1: (5.0, back)})
    replies = list(send_and_receive(grid, grid.requests(), timeout=timeout))
    assert grid.now < 20.0
    (error,) = [reply for reply in replies if reply.has_error()]
    assert error.error.code == ErrorCode.NODE_UNAVAILABLE
    assert error.metadata.src_node_id == grid.network.node_ids[1]
    assert len(replies) == NUM_NODES


def test_reply_sent_before_disconnecting_is_received(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    grid = deployed(monkeypatch, {1: 12.0}, {1: (5.0, math.inf)})
    replies = send_and_receive(grid, grid.requests())
    assert [reply.has_error() for reply in replies] == [False] * NUM_NODES


def test_a_request_to_a_disconnected_node_gets_an_error_reply(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Flower accepts a request to such a node, and reports nothing."""
    grid = deployed(monkeypatch)
    requests = grid.requests()
    grid.network.offline.add(grid.network.node_ids[0])
    grid.network.gone.add(grid.network.node_ids[1])
    replies = list(send_and_receive(grid, requests))
    assert grid.now == 10.0
    errors = {r.metadata.reply_to_message_id for r in replies if r.has_error()}
    assert errors == {request.metadata.message_id for request in requests[:2]}
    assert len(replies) == NUM_NODES


@pytest.mark.parametrize("wrap", [Compressed, lambda strategy: strategy])
def test_fedbuff_does_not_wait_for_a_dead_node(
    wrap: Callable[[Strategy], Strategy],
    deployed: Callable[..., Network],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Evaluation needs all nodes, so its messages must count as lost."""
    grid = deployed(monkeypatch, away={2: (5.0, math.inf)})

    def die(message: Message) -> None:
        if message.content.array_records:
            grid.answers[grid.network.node_ids[2]] = math.inf

    grid.network.on_request = die
    train(wrap(FedBuff(3, 2)), grid=grid, num_rounds=3, timeout=3600.0)
    assert 10.0 < grid.now < 100.0


def test_fedbuff_does_not_wait_for_a_node_that_is_busy_at_the_start(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    grid = deployed(monkeypatch, {2: 1000.0})
    strategy = Compressed(FedBuff(3, 2), seed=0)
    train(strategy, grid=grid, num_rounds=3, timeout=3600.0)
    assert grid.now < 10.0
    assert set(strategy.ledger.clients) == {"partition-0", "partition-1"}


@pytest.mark.parametrize(
    ("received", "leaves", "end", "warns"),
    [
        (4.0, math.inf, 4.0, False),
        (math.inf, 5.0, 5.0, False),
        (math.inf, math.inf, 180.0, True),
    ],
    ids=["arrives", "node leaves", "never arrives"],
)
def test_the_wait_for_a_last_download_ends(
    received, leaves, end, warns, deployed, monkeypatch
) -> None:
    grid = deployed(monkeypatch, away={2: (leaves, math.inf)})
    slow, requests = grid.network.node_ids[2], grid.requests()
    grid.receives[slow] = received
    grid.push_messages(requests)
    with logged() as lines:
        await_delivery(grid, requests)
    assert grid.now == end
    assert [f"last messages: {slow}. Restart" in x for x in lines] == [True] * warns


@pytest.mark.parametrize("wrap", [Compressed, lambda strategy: strategy])
@pytest.mark.parametrize(
    ("received", "leaves", "end"),
    [(40.0, math.inf, 40.0), (math.inf, 50.0, 50.0), (math.inf, math.inf, 180.0)],
)
def test_run_does_not_end_while_a_node_is_downloading(
    wrap, received, leaves, end, deployed, monkeypatch
) -> None:
    """Otherwise its SuperNode would be one reply behind in later runs.

    The run waits only for the download, not for the reply.
    """
    grid = deployed(monkeypatch, away={2: (leaves, math.inf)})
    slow = grid.network.node_ids[2]

    def delay(message: Message) -> None:
        if message.content.array_records:
            grid.answers[slow], grid.receives[slow] = math.inf, received

    grid.network.on_request = delay
    strategy = wrap(FedBuff(3, 2, fraction_evaluate=0.0))
    with logged() as lines:
        result = train(strategy, grid=grid, num_rounds=3, timeout=3600.0)
    assert list(result.train_metrics_clientapp) == [1, 2, 3]
    assert end <= grid.now < end + 2.0
    warning = f"last messages: {slow}. Restart their SuperNodes"
    assert any(warning in line for line in lines) == (end == 180.0)


@pytest.mark.parametrize("wrapped", ["strategy", "grid"])
def test_run_does_not_end_while_a_node_downloads_a_second_message(
    wrapped, deployed, monkeypatch
) -> None:
    grid, models = deployed(monkeypatch), list[str]()
    slow = grid.network.node_ids[2]

    def lose_state(message: Message) -> None:
        if message.metadata.dst_node_id == slow and message.content.array_records:
            models.append(message.metadata.message_id)
            grid.network.forget(slow)
            if len(models) == 3:  # after a first message, and a refused delta
                grid.answers[slow], grid.receives[slow] = math.inf, 40.0

    grid.network.on_request = lose_state
    strategy, downlink = FedBuff(3, 2, fraction_evaluate=0.0), "*: natural()"
    if wrapped == "grid":
        train(strategy, grid=CompressedGrid(grid, downlink=downlink), num_rounds=6)
    else:
        train(Compressed(strategy, downlink=downlink, seed=0), grid=grid, num_rounds=6)
    assert 40.0 <= grid.now < 42.0


def test_an_unregistered_busy_node_gets_uncompressed_models(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server learns the node's key and state only from its registration."""
    base_grid = deployed(monkeypatch, {2: 1000.0})
    asked: dict[int, bool] = {}

    def read(message: Message) -> None:
        if message.content.array_records:
            is_asked = any(
                REQUEST_KEY in c for c in message.content.config_records.values()
            )
            asked[base_grid.network.node_ids.index(message.metadata.dst_node_id)] = (
                is_asked
            )

    base_grid.network.on_request = read
    grid, requests = CompressedGrid(base_grid), base_grid.requests("train")
    ids = list(grid.push_messages(requests))
    assert base_grid.now < 10.0
    assert len(list(grid.pull_messages(ids))) == 2
    assert asked == {0: True, 1: True, 2: False}
    base_grid.now = 1000.0
    (reply,) = grid.pull_messages(ids)
    assert reply.content["arrays"]["w"].shape == initial_arrays()["w"].shape
    list(grid.push_messages(base_grid.requests("train")))
    assert asked == {0: True, 1: True, 2: True}


def test_run_continues_without_a_dead_node(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    grid = deployed(monkeypatch, {2: math.inf}, {2: (60.0, math.inf)})
    strategy = Compressed(FedAvg(min_available_nodes=2), seed=0)
    train(strategy, grid=grid, num_rounds=3, timeout=3600.0)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [2] * 3
    assert grid.now < 100.0


def test_lost_reply_does_not_block_the_round(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client is alive and answers a probe, which reveals the loss."""
    grid = deployed(monkeypatch)
    grid.network.faults = ScriptedFaults({(3, 1): Fault(reply=())})  # of round 2
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    with logged() as lines:
        train(strategy, grid=grid, num_rounds=4, timeout=3600.0)
    text = "round 2 continues without 1 of 3 clients: partition-1"
    assert [text in line for line in lines].count(True) == 1
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [3, 2, 3, 3]
    assert 60.0 < grid.now < 90.0


def lose_first_update(grid: Network, index: int) -> None:
    """Drop the reply to the first model that a node receives."""
    node, lost = grid.network.node_ids[index], list[str]()

    def record(message: Message) -> None:
        is_model = (
            message.metadata.dst_node_id == node and message.content.array_records
        )
        if is_model and not lost:
            lost.append(message.metadata.message_id)

    grid.network.on_request = record
    pull = grid.network.pull_messages
    grid.network.pull_messages = lambda ids: pull({*ids} - {*lost})


@pytest.mark.parametrize("wrap", [Compressed, lambda strategy: strategy])
def test_fedbuff_enforces_its_timeout_without_an_error_reply(
    wrap, deployed, monkeypatch
) -> None:
    grid = deployed(monkeypatch)
    lose_first_update(grid, 2)
    with logged() as lines:
        result = train(wrap(FedBuff(3, 3)), grid=grid, num_rounds=3, timeout=30.0)
    assert list(result.train_metrics_clientapp) == [1, 2, 3]
    assert 3 in result.evaluate_metrics_clientapp  # which needs all nodes
    assert 25.0 < grid.now < 40.0
    assert not [line for line in lines if "late or repeated" in line]


def test_a_wait_without_timeout_ends_when_the_request_expires(
    deployed, monkeypatch
) -> None:
    grid = deployed(monkeypatch, {1: math.inf})
    requests = grid.requests()
    requests[1].metadata.ttl = 50.0
    (error,) = [r for r in send_and_receive(grid, requests) if r.has_error()]
    assert error.error.code == ErrorCode.MESSAGE_UNAVAILABLE
    assert error.metadata.reply_to_message_id == requests[1].metadata.message_id
    assert 45.0 < grid.now < 51.0


def test_an_expired_request_is_given_up_in_all_wrappers(deployed, monkeypatch) -> None:
    given_up = []

    class Inner(ForwardingGrid):
        def give_up(self, message_ids) -> None:
            given_up.extend(message_ids)

    grid = deployed(monkeypatch, {1: math.inf})
    requests = grid.requests()
    watch = ReplyWatch(ForwardingGrid(Inner(grid)))
    ids = watch.push(requests)
    grid.now = requests[1].metadata.ttl + 1.0
    replies = watch.pull(ids)
    assert (len(replies), given_up, watch.list_waiting()) == (NUM_NODES, [ids[1]], [])


def test_a_wait_polls_again_before_a_request_expires(deployed, monkeypatch) -> None:
    """The SuperLink drops a reply together with its request."""
    grid = deployed(monkeypatch, {0: 4.6})
    request = grid.requests()[0]
    request.metadata.ttl = 4.9
    (reply,) = send_and_receive(grid, [request])
    assert reply.has_content()
    assert grid.now < 4.9


def test_a_wait_ends_with_the_last_reply(deployed, monkeypatch) -> None:
    grid = deployed(monkeypatch, {1: 2.0})
    assert len(send_and_receive(grid, grid.requests(), timeout=60.0)) == NUM_NODES
    assert grid.now == 2.0


def test_flowers_other_grids_are_polled_at_their_own_interval(
    deployed, monkeypatch
) -> None:
    class Simulation(Network):
        send_and_receive = Grid.send_and_receive  # of Flower, but not of HttpGrid
        get_node_ids = deployed.get_node_ids
        pull_interval = 0.125

    grid = Simulation(monkeypatch, {1: 0.2})
    assert len(send_and_receive(grid, grid.requests())) == NUM_NODES
    assert grid.now == 0.25


def test_replies_are_downloaded_while_the_server_is_busy(deployed, monkeypatch) -> None:
    has_prefetched = threading.Event()

    class Prefetching(ForwardingGrid):
        def prefetch_replies(self, message_ids) -> None:
            has_prefetched.set()

    monkeypatch.setattr(waiting, "POLL_SECONDS", 0.001)
    grid = deployed(monkeypatch)
    for outer in grid, ForwardingGrid(Prefetching(grid)):  # Flower's cannot prefetch
        collector = ReplyCollector(outer)
        collector.send(grid.requests())
        with collector.prefetch_meanwhile():
            assert outer is grid or has_prefetched.wait(60.0)
        assert len(collector.receive()) == NUM_NODES


def test_a_copy_of_a_wrapper_forwards_to_the_same_grid() -> None:
    """``copy`` looks up attributes before the copy has a grid to forward them to."""
    wrapper = copy.copy(ForwardingGrid(LoopbackGrid(quadratic_app(), 1)))
    with pytest.raises(RuntimeError, match="LoopbackGrid: cannot switch to run 7"):
        wrapper.set_run(Run.create_empty(7))
    query = Message(RecordDict(), wrapper.node_ids[0], "query")
    (reply,) = wrapper.send_and_receive([query])
    assert reply.metadata.reply_to_message_id == query.metadata.message_id


@pytest.mark.parametrize("wrapped", ["strategy", "grid"])
def test_compressed_fedbuff_detects_a_lost_reply(
    wrapped, deployed, monkeypatch
) -> None:
    """The request for the mod is only on the copy that `CompressedGrid` sends."""
    grid, strategy = deployed(monkeypatch), FedBuff(3, 2)
    lose_first_update(grid, 2)
    if wrapped == "grid":
        result = train(strategy, grid=CompressedGrid(grid), timeout=3600.0)
    else:
        result = train(Compressed(strategy, seed=0), grid=grid, timeout=3600.0)
    assert 2 in result.evaluate_metrics_clientapp
    assert 60.0 < grid.now < 90.0


def test_an_app_without_the_mod_is_not_probed(deployed, monkeypatch) -> None:
    grid = deployed(monkeypatch)
    lose_first_update(grid, 2)
    train(FedBuff(3, 2), grid=grid, timeout=500.0)
    assert all(m.array_bytes for m in grid.network.messages if m.direction == "down")


def test_probe_does_not_mark_a_later_message_as_lost() -> None:
    """FedBuff creates an evaluation, and holds it back while the node trains."""
    grid = LoopbackGrid(quadratic_app([CompressionMod()]), 1)
    training, evaluation = (
        Message(RecordDict(), grid.node_ids[0], kind) for kind in ("train", "evaluate")
    )
    training.content["config"] = ConfigRecord({REQUEST_KEY: b""})
    detector = LostReplyDetector(grid, partial(create_mod_probes, grid))
    for now in (0.0, 61.0):
        assert not detector.find_lost({"training": training}, {"training"}, now)
    assert [m.direction for m in grid.messages] == ["down", "up"]  # the probe
    assert not detector.find_lost({"evaluation": evaluation}, {"evaluation"}, 62.0)


@pytest.mark.parametrize(
    ("away", "asked_at"), [({2: (10.0, 20.0)}, 40.0), ({}, 3700.0)], ids=str
)
def test_a_lost_registration_is_requested_again(
    away, asked_at, deployed, monkeypatch
) -> None:
    """After the node has restarted, or the first request has expired."""
    grid, clients = (
        deployed(monkeypatch, away=away),
        registration.Registrar(registry.ClientRegistry()),
    )
    grid.network.faults = ScriptedFaults({(1, 2): Fault(reply=())})
    assert len(clients.available_nodes(grid, bytes(16), 600.0)) == 2
    grid.now = asked_at
    assert len(clients.available_nodes(grid, bytes(16), 600.0)) == 3


def test_a_slow_client_is_waited_for(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It cannot answer probes while it trains."""
    grid = deployed(monkeypatch)

    def slow(message: Message) -> None:
        if message.content.array_records:
            grid.answers[grid.network.node_ids[1]] = grid.now + 1000.0

    grid.network.on_request = slow
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    train(strategy, grid=grid, num_rounds=2, timeout=3600.0)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [3, 3]


@pytest.mark.parametrize(
    ("answers", "num_replies", "start"),
    [
        ((1.0, 2.0, 4.5), 3, 4.5),  # SuperNodes poll every three seconds
        ((1.0, 1.0, 15.0), 3, 15.0),
        ((40.0, 40.0, 75.0), 3, 75.0),
        ((1.0, 1.0, math.inf), 2, 21.0),
        ((40.0, 40.0, math.inf), 2, 80.0),
    ],
    ids=str,
)
def test_the_first_round_waits_for_connected_clients_for_a_limited_time(
    answers, num_replies, start, deployed, monkeypatch
) -> None:
    """A fast first registration must not shorten the time that the others have."""
    grid = deployed(monkeypatch, dict(enumerate(answers)))
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    train(strategy, grid=grid, num_rounds=1)
    assert strategy.ledger.round(1)["num_replies"] == num_replies
    assert grid.now == pytest.approx(start, abs=1.0)


@pytest.mark.parametrize("answer", [33.0, math.inf])
def test_a_round_waits_once_for_a_node_that_has_just_connected(
    answer, deployed, monkeypatch
) -> None:
    """Plain Flower would sample that node."""
    grid = deployed(monkeypatch, {2: answer}, {2: (0.0, 30.0)})
    registrar = registration.Registrar(registry.ClientRegistry())
    assert len(registrar.refresh(grid, bytes(16), 600.0)) == 2
    grid.now = 30.0
    nodes = registrar.refresh(grid, bytes(16), 600.0)
    assert len(nodes) == (2 if answer == math.inf else 3)
    end_of_wait = grid.now
    assert 33.0 <= end_of_wait < 60.0
    assert registrar.refresh(grid, bytes(16), 600.0) == nodes
    assert grid.now == end_of_wait


def test_known_clients_train_while_a_new_one_starts(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    grid = deployed(monkeypatch, {2: math.inf}, {2: (0.0, 30.0)})

    def count(server_round: int, arrays: object) -> None:
        grid.now += 20.0  # the duration of a round
        if server_round == 3:  # the client that joined after the first round answers
            grid.answers.clear()

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    train(strategy, grid=grid, num_rounds=5, evaluate_fn=count)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [2, 2, 2, 3, 3]
    assert grid.now < 125.0 + 20.0  # only one round waits for the silent client


def test_error_names_connected_nodes_that_do_not_reply(
    deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If their ClientApps fail to start, adding SuperNodes would not help."""
    grid = deployed(monkeypatch, dict.fromkeys(range(NUM_NODES), math.inf))
    monkeypatch.setattr(sampling, "time", waiting.time)
    named = ", ".join(map(str, sorted(grid.network.node_ids)))
    strategy = Compressed(FedAvg(), node_timeout=600.0, seed=0)
    with pytest.raises(ProtocolError, match=f"0 have answered.* {named}.*logs"):
        train(strategy, grid=grid)
    assert grid.now < 700.0


def test_a_resumed_run_registers_only_restarted_nodes(
    tmp_path: Path, deployed: Callable[..., Network], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that restarted in the meantime may run a different release."""
    grid, asked = deployed(monkeypatch, away={2: (50.0, 60.0)}), list[int]()

    def record(message: Message) -> None:
        if not message.content.array_records:
            asked.append(grid.network.node_ids.index(message.metadata.dst_node_id))

    grid.network.on_request = record
    path = tmp_path / "checkpoint"
    for num_rounds, resume in ((2, None), (4, path)):
        strategy = Compressed(FedAvg(), checkpoint=path, seed=0)
        train(strategy, grid=grid, num_rounds=num_rounds, resume=resume)
        grid.now = 100.0
    assert sorted(asked) == [0, 1, 2, 2]
    assert set(strategy.ledger.clients) == {f"partition-{i}" for i in range(NUM_NODES)}
