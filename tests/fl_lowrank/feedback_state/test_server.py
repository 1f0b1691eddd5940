"""The server's estimate of the mean, for clients that send single numbers."""

from __future__ import annotations

import pickle
import time
from dataclasses import replace

import pytest
import torch

from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback import EF, EF21, Diana
from fl_lowrank.feedback_state.client import new_update_id
from fl_lowrank.feedback_state.create import create_server_state
from fl_lowrank.feedback_state.per_client import PerClientFeedbackState
from fl_lowrank.feedback_state.server import ServerFeedbackState, StagedUpdate
from fl_lowrank.wire.requests import Reply

EXAMPLES = {"a": 1.0, "b": 3.0}


def run_round(state: ServerFeedbackState, lost: str = "", **messages: float) -> float:
    """Commit a round, and return its mean; the client ``lost`` has lost its state."""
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
    (mean,) = state.estimate_mean_update("w")
    state.commit(1)
    return mean.item()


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


@pytest.mark.parametrize(("feedback", "kept"), [(EF21(), 8), (Diana(rate=0.5), 4)])
def test_a_client_that_lost_its_state_starts_from_zero(feedback, kept, tmp_path):
    state = create_server_state(feedback, tmp_path, None, "per-node")
    run_round(state, a=4, b=8)
    assert run_round(state, lost="a", a=2, b=1) == (2 + 3 * (kept + 1)) / 4


@pytest.mark.parametrize(
    ("feedback", "mode"), [(EF(), "sum"), (EF21(), "sum"), (EF21(), "per-node")]
)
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


def test_a_pickle_of_release_0_14_keeps_its_aggregated_state():
    state = create_server_state(EF21(), None, None)
    run_round(state, a=4, b=8)
    former = object.__new__(ServerFeedbackState)
    vars(former).update(vars(state), divisor=4.0)
    restored = pickle.loads(pickle.dumps(former))
    assert run_round(restored, a=1, b=-2) == (5 + 3 * 6) / 4
