"""A loop that pushes and polls gets all that ``send_and_receive`` gives."""

import math
import time

import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.flower.internals import ErrorCode
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import (
    LOST,
    Fault,
    LoopbackGrid,
    ScriptedFaults,
    TimedGrid,
)
from tests.support.queue_grid import INITIAL, TIMEOUT, Link, create_queue_grid
from tests.support.small_runs import OwnLoop, logged, quadratic_app, record_of, train

ONE = {"fraction_evaluate": 0.0, "min_train_nodes": 1, "min_available_nodes": 1}


def push_models(grid, round_):
    config = ConfigRecord({"server-round": round_})
    content = RecordDict({"arrays": record_of(w=INITIAL), "config": config})
    nodes = sorted(grid.get_node_ids())
    return grid.push_messages([Message(content, node, "train") for node in nodes])


def poll(grid, ids, seconds):
    """Pull one reply at a time, until all have arrived or the time has passed."""
    deadline, replies = time.time() + seconds, {}
    while len(replies) < len(ids) and time.time() < deadline:
        for id_ in reversed([i for i in ids if i not in replies]):
            for reply in grid.pull_messages([id_]):
                replies[id_] = reply
        time.sleep(1.0)
    return [replies[id_] for id_ in ids if id_ in replies]


@pytest.mark.parametrize("loop", ["own start", "CompressedGrid", "by hand"])
def test_a_crashed_client_app_costs_about_a_minute(loop, monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(math.inf, lost={1}))
    begin, model = time.time(), record_of(w=INITIAL)
    if loop == "own start":
        Compressed(OwnLoop(**ONE)).start(grid, model, 1)
    elif loop == "CompressedGrid":
        FedAvg(**ONE).start(CompressedGrid(grid), model, 1)
    else:
        wrapped = CompressedGrid(grid)
        lost, other = poll(wrapped, push_models(wrapped, 1), 3600.0)
        assert lost.error.code == ErrorCode.NODE_UNAVAILABLE
        assert other.has_content()
    assert 60.0 < time.time() - begin < 90.0


def test_a_slow_client_catches_up_under_flowers_loop(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link())
    result = FedAvg(**ONE).start(CompressedGrid(grid), record_of(w=INITIAL), 9, TIMEOUT)
    assert result.train_metrics_clientapp[9]["slow"] == 0.5
    assert all(job.request.deadline < time.time() + TIMEOUT for job in grid.jobs)


def test_polling_sets_no_deadline_and_a_late_reply_is_decoded(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(math.inf, {1: 30.0}))
    wrapped = CompressedGrid(grid)
    first = push_models(wrapped, 1)
    assert len(poll(wrapped, first, TIMEOUT)) == 1
    second = push_models(wrapped, 2)
    (late,) = poll(wrapped, first[:1], 60.0)
    assert late.content["arrays"]["w"].numpy().shape == INITIAL.shape
    assert [reply.has_content() for reply in poll(wrapped, second, 60.0)] == [True] * 2
    assert min(job.ttl for job in grid.jobs) > 40_000.0
    assert not grid.jobs[1].is_first  # it builds on the model of the late message


@pytest.mark.parametrize(
    "create", [FedAvg, lambda **x: Compressed(OwnLoop(**x))], ids=["plain", "own start"]
)
def test_flowers_loop_waits_in_virtual_time_on_the_test_grids(create):
    timed = TimedGrid(quadratic_app(), 3, seconds=[30.0, 30.0, 600.0])
    train(create(**ONE), grid=timed, num_rounds=2, timeout=60.0)
    assert timed.now == pytest.approx(120.0, abs=1.0)

    faults = ScriptedFaults({(2, 0): Fault(reply=LOST)})
    lossy = LoopbackGrid(quadratic_app(), 3, faults=faults)
    result = train(create(**ONE), grid=lossy, num_rounds=2, timeout=3600.0)
    assert list(result.train_metrics_clientapp) == [1, 2]


def test_a_round_without_replies_is_reported_under_flowers_loop():
    grid = TimedGrid(quadratic_app(), 2, seconds=100.0)
    with logged() as lines:
        train(Compressed(OwnLoop(**ONE)), grid=grid, num_rounds=2, timeout=10.0)
    assert sum("for a round, raise the timeout" in line for line in lines) == 2
