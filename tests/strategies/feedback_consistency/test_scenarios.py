"""Error feedback under specific faults, in short runs that the oracle also checks.

Unless a test says otherwise, three nodes train without evaluation, and the fault
affects node 0 in round 2.
"""

from __future__ import annotations

import logging
import random
import time
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import Message

import fl_lowrank.feedback_state.client
import fl_lowrank.feedback_state.server
from fl_lowrank.clients import ContextHome
from fl_lowrank.tools.testing import DUPLICATED, LOST, EventKind, Fault, late
from tests.strategies.feedback_consistency.clients import DAMAGES, damage
from tests.strategies.feedback_consistency.scheduled_faults import (
    COPY_NOT_SAVED,
    name,
    run_scenario,
)
from tests.strategies.feedback_consistency.training import Conditions, Run, set_up

FEEDBACKS = ["ef", "ef21"]
FOR_EF_AND_EF21 = pytest.mark.parametrize(
    "feedback", ["ef", pytest.param("ef21", marks=pytest.mark.slow)]
)


def test_lost_reply_leaves_ef21_state_unchanged() -> None:
    scenario = run_scenario("ef21", {(2, 0): Fault(reply=LOST)})
    _, lost, then, _, _ = scenario.turns(0)
    assert lost.saved
    assert not lost.applied
    assert then.applied
    np.testing.assert_array_equal(scenario.vector(3), scenario.vector(2))
    assert scenario.memory(3).base == scenario.memory(2).base == then.base == lost.base
    assert scenario.resets[-1] == 0


def test_lost_reply_discards_the_update_and_keeps_the_residual() -> None:
    """Later training makes up for the update, but not for the earlier residual."""
    scenario = run_scenario("ef", {(2, 0): Fault(reply=LOST)})
    first, lost, then, _, _ = scenario.turns(0)
    error = first.update - first.sent
    for round_, turn in ((2, lost), (3, then)):
        expected = turn.left * error + turn.update
        np.testing.assert_allclose(scenario.vector(round_), expected, atol=1e-5)
    assert not lost.applied
    assert then.applied
    assert scenario.run.oracle.started[name(0)].causes == ["not delivered"]


@FOR_EF_AND_EF21
def test_lost_request_changes_nothing(feedback: str) -> None:
    scenario = run_scenario(feedback, {(2, 0): Fault(request=LOST)})
    assert scenario.memory(2).pending == scenario.memory(1).pending
    assert scenario.memory(2).seen == scenario.memory(1).seen
    assert all(t.applied for t in scenario.turns(0))
    assert len(scenario.turns(0)) == 4


@FOR_EF_AND_EF21
def test_duplicated_request_is_trained_once(feedback: str) -> None:
    scenario = run_scenario(feedback, {(2, 0): Fault(request=DUPLICATED)})
    assert scenario.run.clients.trained.count((name(0), 2)) == 1
    assert scenario.run.oracle.events["refused"] == 1
    assert all(t.applied for t in scenario.turns(0))


@FOR_EF_AND_EF21
def test_duplicated_reply_is_applied_once(feedback: str) -> None:
    scenario = run_scenario(
        feedback, {(2, 0): Fault(reply=DUPLICATED), (3, 0): Fault(reply=(0, 1))}
    )
    assert scenario.run.oracle.events["applied"] == 3 * 5
    assert scenario.resets[-1] == 0


@FOR_EF_AND_EF21
def test_late_reply_is_dropped_after_the_next_request(feedback: str) -> None:
    scenario = run_scenario(feedback, {(2, 0): Fault(reply=late(1))})
    assert [t.applied for t in scenario.turns(0)] == [True, False, True, True, True]
    assert scenario.run.grid.counts()[EventKind.REPLY_DELIVERED] == 3 * (1 + 5)


@pytest.mark.slow
@FOR_EF_AND_EF21
def test_late_request_is_rejected_after_a_newer_one(feedback: str) -> None:
    # It arrives with the request of round 3, after the evaluation of round 2.
    scenario = run_scenario(
        feedback, {(2, 0): Fault(request=late(2))}, fraction_evaluate=1.0
    )
    assert scenario.run.oracle.events["refused"] == 1
    trained = scenario.run.clients.trained
    assert [r for client, r in trained if client == name(0)] == [1, 3, 4, 5]


@FOR_EF_AND_EF21
def test_crash_before_save_leaves_the_state_unchanged(feedback: str) -> None:
    scenario = run_scenario(feedback, {(2, 0): Fault(crash="before_save")})
    assert scenario.memory(2).pending == scenario.memory(1).pending
    assert [t.applied for t in scenario.turns(0)] == [True, False, True, True, True]
    assert scenario.resets[-1] == 0


def test_crash_after_reply_resets_ef21() -> None:
    scenario = run_scenario("ef21", {(2, 0): Fault(crash="after_reply")})
    _, unsaved, diverged, again, last = scenario.turns(0)
    assert unsaved.applied
    assert not unsaved.saved
    # The request of round 3 acknowledges an update that the client does not know.
    assert diverged.base == 0
    assert not diverged.applied
    assert scenario.resets == [0, 0, 0, 1, 1, 1]
    assert scenario.applied[3] == {}
    # All clients restart from zero, and training continues.
    assert again.base == 0
    assert again.applied
    assert last.base == again.number
    assert set(scenario.applied[4]) == {name(i) for i in range(3)}
    assert all(scenario.memory(4, i).base == 0 for i in range(3))


def test_crash_after_reply_discards_the_residual_once() -> None:
    scenario = run_scenario(
        "ef", {(2, 0): Fault(crash="after_reply"), (3, 0): Fault(reply=LOST)}
    )
    _, unsaved, after, last, _ = scenario.turns(0)
    assert unsaved.applied
    assert not unsaved.saved
    np.testing.assert_allclose(scenario.vector(3), after.update, atol=1e-5)
    assert not after.applied
    np.testing.assert_allclose(scenario.vector(4), last.update, atol=1e-5)
    causes = scenario.run.oracle.started[name(0)].causes
    assert causes == ["not saved", "estranged", "not delivered"]
    assert scenario.resets[-1] == 0


@pytest.mark.slow
@FOR_EF_AND_EF21
def test_two_updates_for_one_request_are_distinguished(feedback: str) -> None:
    scenario = run_scenario(feedback, {(2, 0): COPY_NOT_SAVED})
    _, first, second, *_ = scenario.turns(0)
    assert first.request_id == second.request_id
    assert first.number != second.number
    assert sorted((first.saved, second.saved)) == [False, True]
    assert first.applied != second.applied
    kept = first if first.saved else second
    assert scenario.resets[-1] == (feedback == "ef21" and not kept.applied)
    assert not kept.applied  # otherwise this scenario would test nothing


def test_lost_state_resets_ef21() -> None:
    scenario = run_scenario("ef21", {(3, 0): Fault(lose_memory=True)})
    lost = scenario.turns(0)[2]
    assert lost.base == 0
    assert not lost.applied
    assert scenario.resets == [0, 0, 0, 1, 1, 1]
    assert all(t.applied for t in scenario.turns(0)[3:])


def test_lost_state_discards_the_residual() -> None:
    scenario = run_scenario(
        "ef", {(3, 0): Fault(lose_memory=True), (4, 0): Fault(reply=LOST)}
    )
    _, _, lost, _, _ = scenario.turns(0)
    assert lost.applied
    np.testing.assert_allclose(scenario.vector(3), lost.update, atol=1e-5)
    assert scenario.run.oracle.started[name(0)].causes == ["lost", "not delivered"]


@pytest.mark.slow
def test_residual_survives_consecutive_lost_replies() -> None:
    schedule = {(2 + i, 0): Fault(reply=LOST) for i in range(4)}
    scenario = run_scenario("ef", schedule, 6)
    first, *lost, last = scenario.turns(0)
    assert not any(turn.applied for turn in lost)
    expected = last.left * (first.update - first.sent) + last.update
    np.testing.assert_allclose(scenario.vector(6), expected, atol=1e-5)


_DISCARD_WARNING = (
    "Compressed: partition-0 discarded its residual, which it could not deliver"
)


@pytest.mark.slow
@pytest.mark.parametrize("fraction_evaluate", [0.0, 1.0])
def test_discarded_residual_is_reported_once_despite_lost_replies(
    fraction_evaluate: float,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The client did not save an applied update, and its next replies are lost."""
    schedule = {(2, 0): Fault(crash="after_reply")}
    schedule |= {(3 + i, 0): Fault(reply=LOST) for i in range(2)}
    flower = logging.getLogger("flwr")
    monkeypatch.setattr(flower, "propagate", False)
    flower.addHandler(caplog.handler)
    try:
        run_scenario("ef", schedule, 7, fraction_evaluate=fraction_evaluate)
    finally:
        flower.removeHandler(caplog.handler)
    assert caplog.messages.count(_DISCARD_WARNING) == 1


@pytest.mark.slow
def test_ef21_state_survives_consecutive_lost_replies() -> None:
    schedule = {(2 + i, 0): Fault(reply=LOST) for i in range(4)}
    scenario = run_scenario("ef21", schedule, 7)
    assert scenario.memory(6).base == scenario.memory(2).base != 0
    assert scenario.resets[-1] == 0


@FOR_EF_AND_EF21
def test_evaluation_resolves_the_pending_update(feedback: str) -> None:
    scenario = run_scenario(
        feedback, {(2, 0): Fault(reply=LOST)}, fraction_evaluate=1.0
    )
    for round_ in range(1, 6):
        for node in range(3):
            memory = scenario.memory(round_, node)
            assert memory.pending is None
            assert memory.base == scenario.applied[round_][name(node)]
    assert scenario.memory(2).base == scenario.memory(1).base
    if feedback == "ef21":
        total = sum(scenario.vector(5, node) for node in range(3))
        np.testing.assert_allclose(scenario.totals[5], total, rtol=1e-6, atol=1e-6)


@FOR_EF_AND_EF21
def test_expired_request_is_rejected(
    feedback: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def advance_clock(run: Run, round_: int) -> None:
        ahead = 3601.0 if round_ == 1 else 0.0
        run.oracle.clock = lambda: time.time() + ahead
        clock = SimpleNamespace(time=run.oracle.clock)
        monkeypatch.setattr(fl_lowrank.feedback_state.client, "time", clock)

    scenario = run_scenario(feedback, after_round=advance_clock)
    assert 2 not in {round_ for _, round_ in scenario.run.clients.trained}
    assert scenario.memory(2).seen == scenario.memory(1).seen
    assert scenario.memory(2).pending == scenario.memory(1).pending
    assert all(t.applied for t in scenario.turns(0))


@pytest.mark.slow
@FOR_EF_AND_EF21
def test_new_run_starts_with_empty_state(
    feedback: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Freeze the clock, so that the second run's request IDs are lower than the first's.
    clock = SimpleNamespace(time_ns=lambda: 17 * 10**17)
    monkeypatch.setattr(fl_lowrank.feedback_state.server, "time", clock)
    # Keep the second run's state in the Context, where the oracle reads it.
    monkeypatch.setattr(ContextHome, "has_room", staticmethod(lambda *_: True))
    first = run_scenario(feedback)
    old = first.memory(5)
    second = run_scenario(feedback, num_rounds=2, run=first.run)
    assert second.memory(1).run_id != old.run_id
    assert second.memory(1).seen < old.seen
    turn, _ = second.turns(0)
    assert turn.base == 0
    assert turn.applied
    expected = 0.0 if feedback == "ef21" else turn.update
    np.testing.assert_allclose(second.vector(1), expected, atol=1e-5)


@pytest.mark.slow
@FOR_EF_AND_EF21
def test_rarely_sampled_node_commits_after_many_rounds(feedback: str) -> None:
    scenario = run_scenario(feedback, {}, 40, num_nodes=6, fraction_train=0.17)
    gaps = []
    for node in range(6):
        turns = scenario.turns(node)
        assert all(t.applied for t in turns)
        for before, after in pairwise(turns):
            gaps.append(after.request_id[1] - before.request_id[1])
            if feedback == "ef21":
                assert after.base == before.number
    assert max(gaps) >= 10


@FOR_EF_AND_EF21
def test_first_round_equals_fedavg(feedback: str) -> None:
    scenario = run_scenario(feedback, {}, 1, uplink="identity()", num_nodes=5)
    first = [scenario.turns(node)[0] for node in range(5)]
    weights = np.array([t.num_examples for t in first])
    assert len(set(weights)) > 1
    before, after = scenario.run.models
    trained = [before + 0.5 * t.update / t.weight for t in first]
    np.testing.assert_allclose(
        after, np.average(trained, axis=0, weights=weights), rtol=1e-6, atol=1e-7
    )


@pytest.mark.slow
@FOR_EF_AND_EF21
def test_updates_dropped_by_the_inner_strategy_count_as_applied(feedback: str) -> None:
    scenario = run_scenario(feedback, {}, 3, refuse_every=2)
    for node in range(3):
        assert all(t.applied for t in scenario.turns(node))
    assert scenario.applied[2] != scenario.applied[1]
    _, first, second, third = scenario.run.models
    np.testing.assert_array_equal(second, first)
    assert (third != second).any()


@pytest.mark.sampled
@pytest.mark.parametrize("what", DAMAGES)
@FOR_EF_AND_EF21
def test_corrupted_reply_loses_only_that_update(feedback: str, what: str) -> None:
    rng = random.Random(what)
    run = set_up(Conditions(feedback, num_nodes=3))

    def corrupt(reply: Message) -> None:
        is_second = run.grid.exchange == 1 + 2
        if is_second and reply.metadata.src_node_id == run.grid.node_ids[0]:
            damage(reply, what, rng)

    run.grid.on_reply = corrupt
    scenario = run_scenario(feedback, run=run)
    is_harmless = what == "keys"  # an extra metric does not invalidate the update
    applied = [True, is_harmless, True, True, True]
    assert [t.applied for t in scenario.turns(0)] == applied
    assert all(t.applied for node in (1, 2) for t in scenario.turns(node))
    assert scenario.resets[-1] == 0


#: The faults that are combined in pairs, for node 0 in consecutive rounds.
KINDS: dict[str, Fault | tuple[Fault, ...]] = {
    "nothing": Fault(),
    "lost request": Fault(request=LOST),
    "lost reply": Fault(reply=LOST),
    "repeated": Fault(request=DUPLICATED, reply=DUPLICATED),
    "late request": Fault(request=late(1)),
    "request also late": Fault(request=(0, 1)),
    "late reply": Fault(reply=late(1)),
    "reply also late": Fault(reply=(0, 1)),
    "crash before save": Fault(crash="before_save"),
    "crash after reply": Fault(crash="after_reply"),
    "copy not saved": COPY_NOT_SAVED,
    "lost memory": Fault(lose_memory=True),
    "copy without memory": (Fault(request=DUPLICATED), Fault(lose_memory=True)),
    "offline": Fault(offline=True),
}
#: Generated federations combine these with each other.
GENERATED = {
    *("nothing", "lost request", "lost reply", "late reply"),
    *("crash before save", "crash after reply", "lost memory"),
}


@pytest.mark.slow
@pytest.mark.parametrize("first", KINDS)
@FOR_EF_AND_EF21
def test_every_pair_of_faults(feedback: str, first: str) -> None:
    third = "nothing" if feedback == "ef" else "lost reply"
    for second in KINDS:
        if {first, second} <= GENERATED:
            continue
        schedule = {(2, 0): KINDS[first], (3, 0): KINDS[second], (4, 0): KINDS[third]}
        scenario = run_scenario(feedback, schedule, 6, num_nodes=2)
        # Client and server agree again by the last round.
        assert all(t.applied for t in scenario.turns(0)[-1:]), second
        assert scenario.resets[-1] <= 2
