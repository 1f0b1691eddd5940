"""A reply that arrives within the timeout is kept, whatever the server is doing."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from logging import INFO

import pytest
from flwr.app import RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.strategies.nodes import waiting
from fl_lowrank.strategies.nodes.polling import poll_in_background
from fl_lowrank.strategies.running.asynchronous import NodeQueues
from tests.support.small_runs import train
from tests.support.superlink_grid import SuperLink

TIMEOUT = 2.0


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch) -> Iterator[SuperLink]:
    monkeypatch.setattr(waiting, "POLL_SECONDS", 0.05)
    with closing(SuperLink()) as link:
        for partition in range(3):
            link.connect_node(partition)
        yield link


def check_evaluations(link: SuperLink, caplog, event: Callable[[], None]) -> None:
    """Check that all clients' metrics count, with an event in an overlapped round."""
    with caplog.at_level(INFO, "flwr"):
        train(
            Compressed(FedAvg(), downlink="*: natural()", seed=0),
            grid=link.grid,
            num_rounds=3,
            timeout=TIMEOUT,
            evaluate_fn=lambda round_, arrays: event() if round_ == 2 else None,
        )
    counts = [line for line in caplog.messages if "aggregate_evaluate" in line]
    assert counts == ["aggregate_evaluate: Received 3 results and 0 failures"] * 3


@pytest.mark.ci
def test_evaluations_outlast_a_slow_evaluation_on_the_server(link, caplog) -> None:
    check_evaluations(link, caplog, lambda: time.sleep(2.2 * TIMEOUT))


@pytest.mark.ci
def test_a_refused_evaluation_is_sent_again_after_a_prefetch(link, caplog) -> None:
    link.seconds[0] = 0.3

    def lose_state() -> None:
        link.contexts[0].state = RecordDict()
        time.sleep(0.5)

    check_evaluations(link, caplog, lose_state)


@pytest.mark.ci
def test_evaluations_outlast_the_wait_for_a_restarted_node(link, caplog) -> None:
    """The old node ID has evaluated too, and stays listed for a while."""
    old = link.contexts[0].node_id
    departure = threading.Timer(2.2 * TIMEOUT, link.state.deactivate_node, [old])

    def restart() -> None:
        link.connect_node(0)
        departure.start()

    check_evaluations(link, caplog, restart)
    departure.join()


@pytest.mark.ci
def test_the_evaluation_of_a_node_that_then_leaves_is_kept(link, caplog) -> None:
    def replace_node() -> None:
        time.sleep(TIMEOUT)
        link.state.deactivate_node(link.contexts[0].node_id)
        link.connect_node(3)

    check_evaluations(link, caplog, replace_node)


@pytest.mark.ci
@pytest.mark.parametrize("wrap", [Compressed, lambda strategy: strategy])
def test_fedbuff_keeps_updates_during_a_slow_evaluation(wrap, link: SuperLink) -> None:
    link.seconds = {1: 0.5, 2: 0.5}
    result = train(
        wrap(FedBuff(3, 1, fraction_evaluate=0.0)),
        grid=link.grid,
        num_rounds=3,
        timeout=TIMEOUT,
        evaluate_fn=lambda version, _: time.sleep(1.2 * TIMEOUT * (version == 1)),
    )
    metrics = result.train_metrics_clientapp.values()
    assert [row["staleness"] for row in metrics] == [0, 1, 2]


@pytest.mark.ci
def test_fedbuff_keeps_the_update_of_a_node_that_then_leaves(link: SuperLink) -> None:
    link.seconds = {1: 0.3, 2: 0.3}

    def evaluate(version: int, _: object) -> None:
        if version == 1:
            time.sleep(TIMEOUT)
            for partition in 1, 2:
                link.state.deactivate_node(link.contexts[partition].node_id)

    strategy = FedBuff(3, 1, fraction_evaluate=0.0, min_available_nodes=1)
    result = train(
        Compressed(strategy, seed=0), grid=link.grid, num_rounds=3, evaluate_fn=evaluate
    )
    metrics = result.train_metrics_clientapp.values()
    assert [row["staleness"] for row in metrics] == [0, 1, 2]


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
