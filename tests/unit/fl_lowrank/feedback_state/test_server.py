"""The server's feedback state across rounds, for clients that send single numbers."""

import pickle
import time
import weakref
from dataclasses import replace

import pytest
import torch

from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback import EF, EF21, Diana, Plain
from fl_lowrank.feedback_state.client import new_update_id
from fl_lowrank.feedback_state.create import create_server_state
from fl_lowrank.feedback_state.per_client import PerClientFeedbackState
from fl_lowrank.feedback_state.server import ServerFeedbackState, StagedUpdate
from fl_lowrank.wire.payloads import layout_of
from fl_lowrank.wire.requests import Reply
from tests.support.small_runs import logged

EXAMPLES = {"a": 1.0, "b": 3.0}
KINDS_OF_STATE = [(EF(), "sum"), (EF21(), "sum"), (EF21(), "per-node")]


def stage_round(state: ServerFeedbackState, lost: str = "", **messages: float) -> None:
    """Receive a round's messages; the client ``lost`` has lost its state."""
    staged, arrived = [], {}
    for client, value in messages.items():
        request, weight = state.open_request(client), EXAMPLES[client]
        base = 0 if client == lost else request.applied
        update = StagedUpdate(client, new_update_id(), weight, num_examples=weight)
        reply = Reply.to(request, base=base, update_id=update.update_id)
        state.close_request(client, reply)
        sent = torch.tensor([weight * value], dtype=torch.float64)
        if isinstance(state, PerClientFeedbackState):
            state.update_client_copy(update, {"w": sent})
        else:
            arrived["w"] = arrived.get("w", 0.0) + sent
        staged.append(update)
    state.stage_updates(staged, arrived)


def run_round(state: ServerFeedbackState, lost: str = "", **messages: float) -> float:
    """Commit a round, and return its mean."""
    stage_round(state, lost, **messages)
    (mean,) = state.estimate_mean_update("w")
    state.commit(1)
    return mean.item()


def test_an_update_counts_by_its_examples_in_model_units():
    state = create_server_state(EF(), None, None)
    update = StagedUpdate("a", 1, weight=5.0, num_examples=30.0, unit=0.5)
    assert state.compute_factor(update) == 30 * 0.5 / 5
    assert state.compute_factor(StagedUpdate("a", 1, weight=1.0)) == 1


def test_each_round_has_a_mean_of_its_own():
    state = create_server_state(EF(), None, None)
    assert run_round(state, a=4, b=8) == (4 + 3 * 8) / 4
    assert run_round(state, a=1) == 1


@pytest.mark.parametrize("feedback", [EF(), EF21()])
def test_a_round_that_is_rolled_back_leaves_no_trace(feedback):
    state = create_server_state(feedback, None, None)
    stage_round(state, a=4)
    state.roll_back()
    state.commit(1)  # a round without replies
    assert not state.clients
    assert run_round(state, b=2) == 2


@pytest.mark.parametrize("feedback", [EF(), EF21()])
@pytest.mark.parametrize("is_committed", [False, True])
def test_the_end_of_a_round_closes_its_requests(feedback, is_committed):
    state = create_server_state(feedback, None, None)
    reply = Reply.to(state.open_request("a"), base=0, update_id=1)
    if is_committed:
        state.commit(1)
    else:
        state.roll_back()
    with pytest.raises(ProtocolError, match="late or repeated"):
        state.close_request("a", reply)


def test_the_sum_is_freed_as_soon_as_it_is_not_needed():
    class Sums(list):
        def release_buffer(self, name):
            self.append(name)

    state, sums = create_server_state(EF(), None, None), Sums()
    arrived = {"w": torch.ones(1, dtype=torch.float64)}
    state.stage_updates([StagedUpdate("a", 1, 1.0)], arrived, sums.release_buffer)
    list(state.estimate_mean_update("w"))
    assert sums == ["w"]
    references = weakref.ref(sums), weakref.ref(arrived["w"])
    del sums, arrived
    state.commit(1)
    assert [reference() for reference in references] == [None, None]


def test_ef21_adds_each_message_to_the_estimate():
    state = create_server_state(EF21(), None, None)
    assert run_round(state, a=4, b=8) == (4 + 3 * 8) / 4
    assert run_round(state, a=1, b=-2) == (5 + 3 * 6) / 4
    participation = 3 / 4
    assert run_round(state, b=1) == participation * (5 + 3 * 7) / 4


def test_an_eviction_empties_the_aggregated_state():
    state = create_server_state(EF21(), None, None)
    run_round(state, a=4, b=8)
    state.evict(["unknown"])
    assert state.num_resets == 0
    state.evict(["a"])
    assert run_round(state, b=2) == 2


def test_an_evicted_client_is_told_an_unknown_update():
    """It would take ID 0 for the loss of its only update, and send that again."""
    state = create_server_state(EF(), None, None)
    run_round(state, a=4, b=8)
    before = {client: state.open_request(client).applied for client in "abc"}
    state.evict(["a", "c"])
    after = {client: state.open_request(client).applied for client in "abc"}
    assert after.pop("a") not in (0, before.pop("a"))
    assert after == before


@pytest.mark.parametrize(("feedback", "expected"), [(EF(), [4, 7]), (Plain(), [0, 0])])
def test_a_residual_waits_since_the_last_update_or_the_start(feedback, expected):
    state = create_server_state(feedback, None, None)
    state.apply_updates([StagedUpdate("a", 1, 1.0)], 3)
    assert [state.count_absence(client, 7) for client in ("a", "new")] == expected


def test_a_client_is_inactive_if_its_last_update_is_older_than_a_round():
    state = create_server_state(EF21(), None, None)
    for round_, client in enumerate("abc", start=1):
        state.apply_updates([StagedUpdate(client, 1, 1.0)], round_)
    assert state.inactive_since(2) == ["a"]


@pytest.mark.parametrize(
    ("examples", "num_resets"),
    [
        pytest.param({"a": 100, "b": 300}, 0, id="all grow alike"),
        pytest.param({"a": 200, "b": 300}, 0, id="one doubles"),
        pytest.param({"a": 100}, 0, id="one is unknown"),
        pytest.param({"a": 100, "b": 3}, 1, id="one grows a hundredfold"),
    ],
)
def test_weights_that_no_longer_match_the_examples_are_reset(examples, num_resets):
    state = create_server_state(EF21(), None, None)
    run_round(state, a=4, b=8)
    with logged() as lines:
        state.record_num_examples(examples)
    assert state.num_resets == len(lines) == num_resets


def report_lost_state(state: ServerFeedbackState) -> None:
    with pytest.raises(ProtocolError, match="state is lost"):
        stage_round(state, lost="a", a=1)


def report_other_shape(state: ServerFeedbackState) -> None:
    with pytest.raises(ProtocolError, match=r"shape \(1,\) .* found \(2,\)"):
        state.check_shapes(layout_of({"w": torch.zeros(2)}))


@pytest.mark.parametrize("report", [report_lost_state, report_other_shape])
@pytest.mark.parametrize("ends_round", [False, True])
def test_an_aggregated_state_that_cannot_continue_is_reset_once(report, ends_round):
    """A custom loop ends no round, and a checkpoint stores no reset that is due."""
    state = create_server_state(EF21(), None, None)
    run_round(state, a=4, b=8)
    report(state)
    assert state.num_resets == 0  # the other replies of the round still count
    if ends_round:
        state.roll_back()
        state = create_server_state(EF21(), None, state.state_dict())
    assert run_round(state, b=2) == 2
    assert run_round(state, b=1) == 3
    assert state.num_resets == 1


def test_an_update_on_top_of_another_state_is_rejected_without_a_reset():
    state = create_server_state(EF21(), None, None)
    run_round(state, a=4, b=8)
    reply = Reply.to(state.open_request("a"), base=1, update_id=2)
    with pytest.raises(ProtocolError, match="its state ends with update 1,"):
        state.close_request("a", reply)
    state.roll_back()
    assert state.num_resets == 0


@pytest.mark.parametrize(("feedback", "kept"), [(EF21(), 8), (Diana(rate=0.5), 4)])
def test_a_client_that_lost_its_state_starts_from_zero(feedback, kept, tmp_path):
    state = create_server_state(feedback, tmp_path, None, "per-node")
    run_round(state, a=4, b=8)
    assert run_round(state, lost="a", a=2, b=1) == (2 + 3 * (kept + 1)) / 4


@pytest.mark.parametrize(("feedback", "mode"), KINDS_OF_STATE)
def test_only_the_first_reply_to_the_open_request_is_accepted(feedback, mode):
    state = create_server_state(feedback, None, None, mode)
    late, reply = (
        Reply.to(state.open_request("a"), base=0, update_id=1) for _ in range(2)
    )
    for client, wrong, words in [
        ("a", late, "late or repeated"),
        ("b", reply, "late or repeated"),
        ("a", replace(reply, run_id=bytes(16)), "another run"),
        ("a", replace(reply, generation=reply.generation ^ 1), "before a reset"),
    ]:
        with pytest.raises(ProtocolError, match=words):
            state.close_request(client, wrong)
    state.close_request("a", reply)
    with pytest.raises(ProtocolError, match="late or repeated"):
        state.close_request("a", reply)


def test_request_ids_grow_after_a_resume_with_an_earlier_clock():
    state = ServerFeedbackState(EF(), start=time.time_ns() + 3600 * 10**9)
    last = state.open_request("a").request_id
    resumed = create_server_state(EF(), None, state.state_dict())
    assert resumed.open_request("a").request_id > last


@pytest.mark.parametrize(("feedback", "mode"), KINDS_OF_STATE)
def test_a_pickle_keeps_its_class(feedback, mode, tmp_path):
    folder = tmp_path if mode == "per-node" else None
    state = create_server_state(feedback, folder, None, mode)
    assert type(pickle.loads(pickle.dumps(state))) is type(state)
