"""A deployed client catches up after a timeout; see docs/how-to/latency.md."""

import math
import time
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from fl_lowrank.clients import CompressionMod, ContextHome
from fl_lowrank.compressors.allocation.bit_limit import MIN_LIMIT_BYTES
from fl_lowrank.flower.internals import ErrorCode
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.strategies.messaging import late_clients
from fl_lowrank.strategies.nodes import reply_watch, waiting
from fl_lowrank.strategies.nodes.forwarding import ForwardingGrid
from tests.support.holders import hold
from tests.support.queue_grid import (
    INITIAL,
    SLOW,
    TIMEOUT,
    Link,
    create_queue_grid,
    draw_update,
)
from tests.support.small_runs import (
    Overriding,
    OwnLoop,
    logged,
    record_of,
    run_state_of,
    seeded_noise,
)

FAST = 100 * SLOW


def create_fedavg(kind=FedAvg, *, evaluates=False):
    least = {"min_train_nodes": 1, "min_evaluate_nodes": 1, "min_available_nodes": 1}
    return kind(fraction_evaluate=float(evaluates), **least)


def run(grid, num_rounds, strategy=None, **options):
    strategy = strategy or Compressed(create_fedavg(), seed=0)
    options = {"timeout": TIMEOUT} | options
    return strategy.start(grid, record_of(w=INITIAL), num_rounds, **options)


def list_contributions(result) -> list[int]:
    """Return the rounds whose metrics include those of client 0."""
    metrics = result.train_metrics_clientapp
    return [round_ for round_, record in metrics.items() if record["slow"] > 0.0]


def assert_catches_up(result, num_rounds: int, by_round: int) -> None:
    rounds = list_contributions(result)
    assert rounds, "the client never contributes"
    assert 1 < rounds[0] <= by_round
    assert rounds == list(range(rounds[0], num_rounds + 1))


def measure_share(result, round_: int) -> float:
    """Return the weight of an update of client 0 in the run's change of the model."""
    change, update = result.arrays["w"].numpy() - INITIAL, draw_update(0, round_)
    return float(np.vdot(change, update) / np.vdot(update, update))


def get_record(strategy):
    return run_state_of(strategy).clients.get_entry("partition-0").reference


def disable_catching_up(monkeypatch) -> None:
    monkeypatch.setattr(late_clients, "is_deployed", lambda: False)


def test_a_slow_client_catches_up_from_one_first_message(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link())
    with logged() as lines:
        result = run(grid, 6)
    assert_catches_up(result, 6, by_round=4)
    assert [job.round for job in grid.jobs if job.is_first] == [1]
    assert all(len(job.broadcast.links) == 1 for job in grid.jobs)
    assert not [line for line in lines if "reference" in line]

    # Only the updates that came in time are in the model, each once.
    joined = list_contributions(result)[0]
    shares = [measure_share(result, round_) for round_ in range(1, joined + 1)]
    assert shares == pytest.approx([0.0] * (joined - 1) + [0.5], abs=0.1)

    # The requests are marked from the first timeout to the first update in time.
    marked = [job.round for job in grid.jobs if job.request.is_late]
    assert marked == list(range(2, joined + 1))


@pytest.mark.parametrize("is_late", [False, True])
def test_the_bit_limit_applies_to_a_late_client_without_a_residual(
    is_late, monkeypatch
):
    noise = np.random.default_rng(0).standard_normal(400_000, "f4")

    def add_noise(message, context, call_next):
        w = message.content["arrays"]["w"].numpy() + 1e-3 * noise
        content = {
            "arrays": record_of(w=w),
            "metrics": MetricRecord({"num-examples": 1}),
        }
        return Message(RecordDict(content), reply_to=message)

    mods = [CompressionMod(memory=ContextHome()), add_noise]
    grid = create_queue_grid(monkeypatch, Link(math.inf, lost={1}), 1, mods)
    if not is_late:
        disable_catching_up(monkeypatch)
    strategy = Compressed(create_fedavg(), downlink=None)
    strategy.start(grid, record_of(w=noise), 2, TIMEOUT)
    assert (grid.jobs[1].reply_bytes < 1.12 * MIN_LIMIT_BYTES) == is_late


class Proxy(Grid):
    """An app's own Grid class, which waits by itself."""

    set_run = run = create_message = get_nodes = push_messages = None

    def __init__(self, grid):
        self.grid = grid

    def get_node_ids(self):
        return self.grid.get_node_ids()

    def pull_messages(self, message_ids):
        return self.grid.pull_messages(message_ids)

    def send_and_receive(self, messages, *, timeout=None):
        return waiting.send_and_receive(self.grid, messages, timeout=timeout)


class Pushing(ForwardingGrid):
    """Turns a strategy's loop into one that pushes, and pulls until its own timeout."""

    def send_and_receive(self, messages, *, timeout=None):
        ids, replies = set(self.push_messages(messages)), []
        end = time.monotonic() + timeout
        while ids and time.monotonic() < end:
            replies += self.pull_messages(ids)
            ids -= {reply.metadata.reply_to_message_id for reply in replies}
            time.sleep(0.1)
        return replies


LOOPS = {
    "grid": lambda grid: (CompressedGrid(grid), create_fedavg()),
    "own start": lambda grid: (grid, Compressed(create_fedavg(OwnLoop))),
    "own grid class": lambda grid: (Proxy(grid), Compressed(create_fedavg())),
    "pushing": lambda grid: (Pushing(CompressedGrid(grid)), create_fedavg()),
}


@pytest.mark.parametrize("loop", LOOPS)
def test_a_slow_client_catches_up_in_every_loop(loop, monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(), num_nodes=1)
    wrapped, strategy = LOOPS[loop](grid)
    assert_catches_up(run(wrapped, 7, strategy), 7, by_round=6)
    assert [job.round for job in grid.jobs if job.is_first] == [1]


def test_a_guess_stays_a_guess_while_training_overlaps_an_evaluation(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(0.3 * SLOW))
    strategy = Compressed(create_fedavg(evaluates=True), seed=0)
    run(grid, 3, strategy)
    assert [job.is_first for job in grid.jobs] == [True] + [False] * 5
    assert (get_record(strategy).is_guess, get_record(strategy).successes) == (True, 0)


def test_a_slow_client_catches_up_with_evaluations(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link())
    strategy = Compressed(create_fedavg(evaluates=True), seed=0)
    assert_catches_up(run(grid, 5, strategy), 5, by_round=4)


def test_a_fleet_of_only_slow_clients_catches_up(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(), num_nodes=1)
    result = run(grid, 6)
    assert_catches_up(result, 6, by_round=5)
    assert list_contributions(result)[0] > 3


def test_a_fleet_that_never_fits_returns_the_initial_model_and_names_the_timeout(
    monkeypatch,
):
    grid = create_queue_grid(monkeypatch, Link(1000.0, {1: 1e4}), num_nodes=1)
    with logged() as lines:
        assert run(grid, 25, timeout=2.0).arrays == record_of(w=INITIAL)
    assert sum("for a round, raise the timeout" in line for line in lines) == 25


def test_a_client_that_never_fits_is_sent_no_second_model(monkeypatch):
    """Its absence tightens no error target, and raises no size target."""
    stalls = dict.fromkeys(range(1, 13), 3 * TIMEOUT)
    grid = create_queue_grid(monkeypatch, Link(FAST, stalls))
    strategy = Compressed(create_fedavg(), seed=0)
    result = run(grid, 12, strategy)
    assert list_contributions(result) == []
    assert len(result.train_metrics_clientapp) == 12
    assert [job.round for job in grid.jobs if job.is_first] == [1]
    assert max(job.reply_bytes for job in grid.jobs) < 1000
    last = grid.jobs[-1].request
    assert (last.is_late, last.follows_absence, last.stateless_nmse) == (True, False, 0)
    assert run_state_of(strategy).precision.mean_absence.compute_before(13) == 1


@pytest.mark.parametrize(("rounds_ago", "is_marked"), [(10, True), (11, False)])
def test_the_mark_ends_after_ten_rounds(rounds_ago, is_marked, monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(FAST, {1: 3 * TIMEOUT}), num_nodes=1)

    class Pausing(FedAvg):
        def configure_train(self, server_round, *arguments):
            if 1 < server_round <= rounds_ago:
                return []
            return super().configure_train(server_round, *arguments)

    run(grid, 1 + rounds_ago, Compressed(create_fedavg(Pausing)))
    request = grid.jobs[-1].request
    assert (request.is_late, request.follows_absence) == (is_marked, not is_marked)


def create_message(grid, purpose="train", ttl=None):
    config = ConfigRecord({"server-round": 1})
    content = RecordDict({"arrays": record_of(w=INITIAL), "config": config})
    return Message(content, grid.node_ids[0], purpose, ttl=ttl)


def send_model(grid, ttl=None, timeout=TIMEOUT):
    return grid.send_and_receive([create_message(grid, ttl=ttl)], timeout=timeout)


@pytest.mark.parametrize(
    ("ttl", "settings", "expected"),
    [
        pytest.param(None, {}, 20 * TIMEOUT, id="twenty deadlines"),
        pytest.param(55.0, {}, 20 * TIMEOUT, id="the app's limit"),
        pytest.param(4.0, {}, 20 * 4.0, id="a short limit"),
        pytest.param(None, {"downlink": None}, TIMEOUT, id="plain models"),
    ],
)
def test_the_superlink_keeps_a_model_but_the_server_does_not_wait(
    ttl, settings, expected, monkeypatch
):
    grid = create_queue_grid(monkeypatch, Link(1000.0), num_nodes=1)
    wrapped = CompressedGrid(grid, registration=False, **settings)
    begin = time.time()
    send_model(wrapped, ttl)
    assert time.time() - begin == pytest.approx(min(ttl or math.inf, TIMEOUT), abs=0.2)
    assert grid.jobs[0].ttl == pytest.approx(expected, abs=0.1)


def test_a_model_is_never_kept_for_less_than_its_deadline(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(FAST), num_nodes=1)
    run(grid, 1, timeout=None)
    assert grid.jobs[0].ttl == pytest.approx(86_400.0, abs=0.1)


@pytest.mark.parametrize(
    ("seconds", "uploads"), [(TIMEOUT + 3.5, True), (TIMEOUT + 4.5, False)]
)
def test_an_update_is_uploaded_until_five_seconds_after_the_deadline(
    seconds, uploads, monkeypatch
):
    """The ClientApp's start takes one more second."""
    grid = create_queue_grid(monkeypatch, Link(math.inf, {1: seconds}), num_nodes=1)
    send_model(CompressedGrid(grid, registration=False))
    (job,) = grid.jobs
    assert (job.reply_bytes > 1000) == uploads
    assert uploads or "so its result is not sent" in job.refusal


def test_a_late_evaluation_sends_no_result(monkeypatch):
    def stall(message, context, call_next):
        time.sleep(2 * TIMEOUT)
        return call_next(message, context)

    mods = [CompressionMod(memory=ContextHome()), stall]
    grid = create_queue_grid(monkeypatch, Link(math.inf), 1, mods)
    message = create_message(grid, "evaluate")
    CompressedGrid(grid).send_and_receive([message], timeout=TIMEOUT)
    assert "so its result is not sent" in grid.jobs[0].refusal


def test_a_late_client_stores_the_model_and_does_not_train(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(), num_nodes=1)
    wrapped = CompressedGrid(grid)
    with logged() as lines:
        send_model(wrapped)
    assert grid.trained == []
    assert [line for line in lines if "is catching up" in line]
    (reply,) = send_model(wrapped, timeout=10 * TIMEOUT)
    assert not reply.has_error()
    assert [job.is_first for job in grid.jobs] == [True, False]


def test_a_refusal_corrects_a_wrong_guess_within_the_round(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(FAST, lost={2}), num_nodes=1)
    strategy = Compressed(create_fedavg(), seed=0)
    assert list_contributions(run(grid, 3, strategy)) == [1, 3]
    _, _, refused, again = grid.jobs
    assert "reference missing" in refused.refusal
    assert (again.is_first, again.ttl) == (True, pytest.approx(refused.ttl, abs=2.0))
    record = get_record(strategy)
    assert (record.losses, record.backoff.misses, record.is_guess) == (0, 0, False)


@pytest.mark.parametrize("lost", [{1}, {2}, {2, 7}])
def test_a_slow_client_catches_up_after_wrong_guesses(lost, monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(lost=set(lost)))
    with logged() as lines:
        result = run(grid, 20)
    assert list_contributions(result)[-4:] == [17, 18, 19, 20]
    assert not [line for line in lines if "keeps losing" in line]


@pytest.mark.parametrize("event", ["disconnects", "restarts", "loses its reply"])
def test_the_server_does_not_build_on_a_message_that_cannot_be_answered(
    event, monkeypatch
):
    grid = create_queue_grid(monkeypatch, Link(FAST, lost={1}), num_nodes=1)
    (node,), wrapped = grid.node_ids, CompressedGrid(grid)

    def interrupt():
        if grid.jobs and not grid.link.lost and event == "disconnects":
            grid.started.pop(node, None)
        elif grid.jobs and not grid.link.lost and event == "restarts":
            grid.started[node] = "again"

    grid.on_poll = interrupt
    (error,) = send_model(wrapped, timeout=100.0)
    assert error.error.code == ErrorCode.NODE_UNAVAILABLE
    grid.on_poll, grid.started[node] = lambda: None, "again"
    (reply,) = send_model(wrapped)
    assert not reply.has_error()
    assert [(job.is_first, job.request.is_late) for job in grid.jobs] == [
        (True, False)
    ] * 2


def test_the_server_does_not_build_on_a_message_that_flower_rejects(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(FAST), num_nodes=1)
    wrapped = CompressedGrid(grid, registration=False)
    with monkeypatch.context() as patch:
        patch.setattr(grid, "push_messages", lambda messages: [None])
        wrapped.push_messages([create_message(grid)])
    send_model(wrapped)
    assert [(job.is_first, job.request.is_late) for job in grid.jobs] == [(True, False)]


@pytest.mark.parametrize(("seconds", "has_timed_out"), [(9.0, False), (10.1, True)])
def test_an_aborted_upload_is_no_timeout(seconds, has_timed_out, monkeypatch):
    """Both have the same error code."""
    grid = create_queue_grid(monkeypatch, Link(FAST, lost={1}), num_nodes=1)
    wrapped, pull = CompressedGrid(grid, registration=False), grid.pull_messages

    def abort(ids):
        pull(ids)
        grid.pull_messages = pull
        grid.clock.advance(seconds)
        return [reply_watch._timed_out(sent.pop())]

    sent, push = [], grid.push_messages
    grid.push_messages = lambda messages: sent.extend(messages) or push(messages)
    grid.pull_messages = abort
    send_model(wrapped)
    send_model(wrapped)
    assert grid.jobs[1].is_first != has_timed_out


def test_a_resumed_run_knows_that_a_client_is_late(monkeypatch, tmp_path):
    grid, path = create_queue_grid(monkeypatch, Link(), 1), tmp_path / "run.ckpt"
    grid.link.lost = {2}  # the end of the first run drops that message
    run(grid, 2, Compressed(create_fedavg(), checkpoint=path))
    grid.end_run()
    strategy = Compressed(create_fedavg(), resume=path)
    losses = []

    def watch(round_, arrays):
        losses.append(get_record(strategy).losses)

    assert_catches_up(run(grid, 9, strategy, evaluate_fn=watch), 9, by_round=8)
    assert grid.jobs[2].request.is_late
    assert set(losses) == {0}


def test_a_client_stays_late_under_a_new_node_id(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(FAST, lost={1}), num_nodes=1)
    strategy = Compressed(create_fedavg())
    run(grid, 1, strategy)
    state = run_state_of(strategy)
    state.assign_owners({"partition-0": grid.node_ids[0] + 1})
    assert state.clients.get_entry("partition-0").late_round == 1


def test_ef21_keeps_both_ends_equal_while_a_client_catches_up(monkeypatch):
    """The client trains for a round that has ended, and must roll that update back."""
    grid = create_queue_grid(monkeypatch, Link(FAST, {2: 1.5 * TIMEOUT}))
    settings = {"uplink": "f16()", "feedback": "ef21", "memory": "per-node"}
    strategy = Compressed(create_fedavg(Overriding), downlink=True, **settings)
    result = run(grid, 4, strategy)
    assert (list_contributions(result), grid.trained) == ([1, 3, 4], [1, 2, 3, 4])
    shares = [measure_share(result, round_) for round_ in range(1, 5)]
    assert shares == pytest.approx([0.5, 0.0, 0.5, 0.5], abs=0.02)
    assert run_state_of(strategy).feedback_state.num_resets == 0


def test_a_slow_client_catches_up_with_moments(monkeypatch):
    received = {}

    def keep_moments(message, context, call_next):
        round_ = message.content["config"]["server-round"]
        if "moments" in message.content:
            received[round_] = message.content["moments"]["first/w"].numpy()[0]
        reply = call_next(message, context)
        reply.content["moments"] = record_of(**{"first/w": np.full(4, round_, "f4")})
        return reply

    mods = [CompressionMod(memory=ContextHome()), keep_moments]
    grid = create_queue_grid(monkeypatch, Link(), 1, mods)
    result = run(grid, 7, Compressed(create_fedavg(), moments=True))
    assert_catches_up(result, 7, by_round=5)
    joined = list_contributions(result)[0]
    expected = {round_ + 1: round_ for round_ in range(joined, 7)}
    assert received == pytest.approx(expected, rel=0.05)


def test_a_held_privacy_wrapper_gets_no_error_for_a_late_client(monkeypatch):
    """Flower's wrapper skips a round with an error, and so releases no model."""

    def list_replies(*, is_disabled):
        seen = []

        class Watching(DifferentialPrivacyServerSideFixedClipping):
            def aggregate_train(self, server_round, replies):
                seen.append([r.has_error() and r.error.code for r in replies])
                return super().aggregate_train(server_round, replies)

        with monkeypatch.context() as patch, seeded_noise():
            if is_disabled:
                disable_catching_up(patch)
            grid = create_queue_grid(patch, Link(FAST, {2: 1.3 * TIMEOUT}))
            push = grid.push_messages  # a slow push lets a request expire in the wait
            grid.push_messages = lambda m: grid.clock.advance(0.2) or push(m)
            strategy = hold(Watching(create_fedavg(), 0.01, 1.0, 2))
            run(CompressedGrid(grid, strategy=strategy), 3, strategy)
        return seen

    found = list_replies(is_disabled=False)
    assert found == list_replies(is_disabled=True)
    assert found == [[False, False], [False], [False, False]]


KINDS = {
    "default": (Link(FAST), {}),
    "without state": (Link(FAST, keeps_state=False), {}),
    "plain models": (Link(FAST), {"downlink": None}),
}


BACKLOG = pytest.mark.xfail(reason="each kept message costs the start of a ClientApp")
STALLS = [
    pytest.param(kind, seconds, marks=[BACKLOG] * (kind == "default" and seconds >= 46))
    for kind in KINDS
    for seconds in (13, 24, 35, 46, 57)
]


@pytest.mark.parametrize(("kind", "seconds"), STALLS)
def test_a_stall_costs_no_more_rounds_than_without_catching_up(
    kind, seconds, monkeypatch
):
    link, settings = KINDS[kind]
    num_rounds, found = 5 + seconds // 10, []
    for is_disabled in False, True:
        with monkeypatch.context() as patch:
            if is_disabled:
                disable_catching_up(patch)
            grid = create_queue_grid(patch, replace(link, stalls={4: seconds}), 1)
            result = run(grid, num_rounds, Compressed(create_fedavg(), **settings))
        found.append(set(list_contributions(result)))
        if kind != "default":  # no backlog builds up
            assert max(job.ttl for job in grid.jobs if job.round >= 4) < 2.1 * TIMEOUT
    assert found[0] >= found[1] >= {1, 2, 3}
    assert len(found[0]) > 3


def test_a_client_without_state_is_not_trapped_by_wrong_guesses(monkeypatch):
    """A first message fits into the timeout, but not after a refused delta."""
    grid = create_queue_grid(monkeypatch, Link(3.5 * SLOW, keeps_state=False), 1)
    rounds = list_contributions(run(grid, 9))
    assert (rounds[0], rounds[-4:]) == (1, [6, 7, 8, 9])
    assert 2 not in rounds


def test_catching_up_changes_nothing_for_a_punctual_fleet(monkeypatch):
    found = []
    for can_catch_up in True, False:
        with monkeypatch.context() as patch:
            if not can_catch_up:
                disable_catching_up(patch)
            grid = create_queue_grid(patch, Link(FAST), num_nodes=1)
            result = run(grid, 2, Compressed(create_fedavg(evaluates=True), seed=0))
        found.append(result.arrays["w"].data)
        assert {job.request.can_catch_up for job in grid.jobs} == {can_catch_up}
    assert found[0] == found[1]


def test_a_slow_client_catches_up_without_an_evaluate_function(monkeypatch):
    def fail_before_mods(message, context, call_next):
        if message.metadata.message_type != "evaluate":
            return call_next(message, context)
        error = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, "No evaluate function")
        return Message(error, reply_to=message)

    mods = [fail_before_mods, CompressionMod(memory=ContextHome())]
    grid = create_queue_grid(monkeypatch, Link(), mods=mods)
    strategy = Compressed(create_fedavg(evaluates=True), seed=0)
    assert_catches_up(run(grid, 6, strategy), 6, by_round=5)


def test_only_an_evaluation_doubles_a_deadline(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link(FAST, {2: 2.5 * TIMEOUT}))
    run(grid, 5)
    assert grid.trained == [1, 2, 4, 5]  # round 3 has ended when the stall ends


@pytest.mark.parametrize(("num_rounds", "warns"), [(1, True), (6, False)])
def test_a_run_warns_of_clients_that_are_still_late(num_rounds, warns, monkeypatch):
    with logged() as lines:
        run(create_queue_grid(monkeypatch, Link()), num_rounds)
    assert any("still late: " in x and "partition-0" in x for x in lines) == warns


def test_under_fedbuff_a_late_client_only_stores_the_model(monkeypatch):
    grid = create_queue_grid(monkeypatch, Link())
    monkeypatch.setattr(waiting, "is_undelivered", lambda *_: False)
    run(grid, 20, Compressed(FedBuff(2, 1, fraction_evaluate=0.0), seed=0))
    assert len(grid.jobs) >= 2
    assert "is catching up" in grid.jobs[0].refusal
    for job in grid.jobs:
        assert (job.is_first, job.request.is_late) == (True, False)
        assert job.ttl == pytest.approx(TIMEOUT, abs=0.1)
