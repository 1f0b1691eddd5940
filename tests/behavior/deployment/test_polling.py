"""A reply that arrives within the timeout is kept, whatever the server is doing."""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from logging import INFO

import pytest
from flwr.app import MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.strategies.nodes import waiting
from fl_lowrank.strategies.nodes.polling import poll_in_background
from fl_lowrank.strategies.running.asynchronous import NodeQueues
from tests.support.clock import Clock
from tests.support.small_runs import train
from tests.support.superlink_grid import SuperLink

#: Far longer than a round takes. The tests advance the clock to exceed it.
TIMEOUT = 60.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch) -> Iterator[SuperLink]:
    monkeypatch.setattr(waiting, "POLL_SECONDS", 0.05)
    with closing(SuperLink()) as link:
        for partition in range(3):
            link.connect_node(partition)
        yield link


def wait_for_polls(link: SuperLink) -> None:
    """Wait until the server has pulled the replies to all of its messages."""
    deadline = time.monotonic() + TIMEOUT
    while link.has_open_requests():
        assert time.monotonic() < deadline, "the server does not poll meanwhile"
        time.sleep(0.02)


def check_evaluations(
    link: SuperLink, caplog, event: Callable[[], None], strategy: FedAvg | None = None
) -> None:
    """Check that all clients' metrics count, with an event in an overlapped round."""
    with caplog.at_level(INFO, "flwr"):
        train(
            Compressed(strategy or FedAvg(), downlink="*: natural()", seed=0),
            grid=link.grid,
            num_rounds=3,
            timeout=TIMEOUT,
            evaluate_fn=lambda round_, arrays: event() if round_ == 2 else None,
        )
    counts = [line for line in caplog.messages if "aggregate_evaluate" in line]
    assert counts == ["aggregate_evaluate: Received 3 results and 0 failures"] * 3


def test_evaluations_outlast_a_slow_evaluation_on_the_server(
    link, clock, caplog
) -> None:
    def evaluate_slowly() -> None:
        wait_for_polls(link)
        clock.advance(2.2 * TIMEOUT)

    check_evaluations(link, caplog, evaluate_slowly)


def test_a_refused_evaluation_is_sent_again_after_a_prefetch(link, caplog) -> None:
    rounds = itertools.count(1)

    def pause_after_training(replies, weight_key) -> MetricRecord:
        link.paused = {0} if next(rounds) == 2 else set()
        return MetricRecord()

    def lose_state() -> None:
        link.contexts[0].state = RecordDict()
        link.paused = set()
        wait_for_polls(link)

    strategy = FedAvg(train_metrics_aggr_fn=pause_after_training)
    check_evaluations(link, caplog, lose_state, strategy)


def test_evaluations_outlast_the_wait_for_a_restarted_node(
    link, clock, caplog, monkeypatch
) -> None:
    """The old node ID has evaluated too, and stays listed for a while."""
    old, get_nodes = link.contexts[0].node_id, link.state.get_nodes

    def depart_during_the_wait(run_id: int) -> set[int]:
        has_claimed = link.num_replies[link.contexts[-1].node_id] > 0
        if has_claimed and not link.has_open_requests():
            monkeypatch.setattr(link.state, "get_nodes", get_nodes)
            clock.advance(2.2 * TIMEOUT)
            link.state.deactivate_node(old)
        return get_nodes(run_id)

    def restart() -> None:
        link.connect_node(0)
        monkeypatch.setattr(link.state, "get_nodes", depart_during_the_wait)

    check_evaluations(link, caplog, restart)
    assert old not in link.grid.get_node_ids()


def test_the_evaluation_of_a_node_that_then_leaves_is_kept(link, clock, caplog) -> None:
    def replace_node() -> None:
        wait_for_polls(link)
        clock.advance(TIMEOUT)
        link.state.deactivate_node(link.contexts[0].node_id)
        link.connect_node(3)

    check_evaluations(link, caplog, replace_node)


def check_staleness(link: SuperLink, wrap, event: Callable[[], None]) -> None:
    """Check that FedBuff uses two updates that arrive before an event in version 1."""
    link.paused = {1, 2}

    def evaluate(version: int, _: object) -> None:
        if version == 1:
            link.paused = set()
            wait_for_polls(link)
            event()

    strategy = FedBuff(3, 1, fraction_evaluate=0.0, min_available_nodes=1)
    result = train(
        wrap(strategy),
        grid=link.grid,
        num_rounds=3,
        timeout=TIMEOUT,
        evaluate_fn=evaluate,
    )
    metrics = result.train_metrics_clientapp.values()
    assert [row["staleness"] for row in metrics] == [0, 1, 2]


@pytest.mark.parametrize(
    "wrap", [partial(Compressed, seed=0), lambda strategy: strategy]
)
def test_fedbuff_keeps_updates_during_a_slow_evaluation(wrap, link, clock) -> None:
    check_staleness(link, wrap, lambda: clock.advance(1.2 * TIMEOUT))


def test_fedbuff_keeps_the_update_of_a_node_that_then_leaves(link: SuperLink) -> None:
    def leave() -> None:
        for partition in 1, 2:
            link.state.deactivate_node(link.contexts[partition].node_id)

    check_staleness(link, partial(Compressed, seed=0), leave)


def test_fedbuff_polls_again_before_a_request_expires(deployed, monkeypatch) -> None:
    grid = deployed(monkeypatch, {0: 7.0})
    queues = NodeQueues(grid, timeout=9.0)
    queues.send(grid.requests()[:1])
    while queues.in_flight:
        list(queues.receive())
    assert 7.0 <= grid.now < 9.0


def test_a_round_polls_again_before_its_timeout(deployed, monkeypatch) -> None:
    grid = deployed(monkeypatch, {0: 4.8})
    (reply,) = waiting.send_and_receive(grid, grid.requests()[:1], timeout=5.0)
    assert reply.has_content()


def test_an_error_in_a_background_poll_reaches_the_loop() -> None:
    has_polled, threads = threading.Event(), threading.enumerate()

    def fail() -> None:
        has_polled.set()
        raise ConnectionError

    with pytest.raises(ConnectionError), poll_in_background(fail, 0.0):
        has_polled.wait()
    assert set(threading.enumerate()) <= set(threads)
