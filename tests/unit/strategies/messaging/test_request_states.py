"""The rules by which `InFlight` awaits, sets aside and drops requests."""

import math
import weakref
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import Metadata

from fl_lowrank.flower.sent_model import SentModel
from fl_lowrank.strategies.incoming.matching import (
    NO_REQUEST,
    PendingRequest,
    RequestState,
)
from fl_lowrank.strategies.ledger import Purpose
from fl_lowrank.strategies.messaging.in_flight import InFlight, SentMessage
from fl_lowrank.wire.requests import Request
from tests.support.small_runs import record_of

NODE = 5
REQUEST = replace(NO_REQUEST, deadline=math.inf)
OVERDUE = replace(NO_REQUEST, deadline=1.0)


def send(
    in_flight: InFlight,
    client: str,
    round_: int,
    purpose: Purpose = "train",
    request: Request = REQUEST,
) -> SentMessage:
    """Add a request whose model holds the number of its round."""
    id_ = f"{purpose} {client} {round_}"
    metadata = Metadata(0, id_, 0, NODE, "", "", 0.0, 60.0, purpose)
    model = SentModel({"arrays": record_of(w=np.array([float(round_)]))})
    pending = PendingRequest(client, round_, purpose, model, request)
    sent = SentMessage(metadata, pending, purpose)
    in_flight.add(sent)
    return sent


def push(in_flight: InFlight, client: str, round_: int) -> SentMessage:
    """Send a request as a loop does that does not wait for the reply."""
    in_flight.record_new_messages(round_)
    sent = send(in_flight, client, round_)
    in_flight.record_push([sent.id])
    return sent


def abandon(in_flight: InFlight, client: str, round_: int) -> SentMessage:
    """Push a request, poll for its reply in vain, and move on."""
    sent = push(in_flight, client, round_)
    in_flight.record_poll([sent.id])
    assert in_flight.set_aside_polled()
    return sent


def read_model(pending: PendingRequest) -> float:
    return pending.sent.arrays["w"].numpy().item()


def test_only_open_requests_keep_a_client_busy_or_count_as_training():
    in_flight = InFlight()
    abandon(in_flight, "abandoned", 1)
    send(in_flight, "training", 1)
    send(in_flight, "evaluating", 1, "evaluate")
    send(in_flight, "overdue", 1, "evaluate", OVERDUE)
    send(in_flight, "uncompressed", 1, request=NO_REQUEST)
    assert in_flight.list_busy_clients() == {"training", "evaluating"}
    assert in_flight.count_training() == 1


def test_a_new_owner_concerns_the_requests_to_other_nodes():
    in_flight = InFlight()
    moved, *_ = (send(in_flight, client, 1) for client in "abc")
    assert in_flight.list_sent_to_others({"a": NODE + 1, "b": NODE}) == [moved]


def test_only_the_named_requests_of_a_task_are_read():
    in_flight = InFlight()
    training, evaluation = send(in_flight, "a", 1), send(in_flight, "b", 1, "evaluate")
    send(in_flight, "c", 1)
    found = in_flight.read_pending([training.id, evaluation.id], "train")
    assert list(found) == [training.id]


def test_a_model_that_is_set_aside_leaves_the_ram_but_stays_readable():
    in_flight = InFlight()
    sent = send(in_flight, "a", 3)
    array = weakref.ref(sent.pending.sent.arrays["w"])
    for state in RequestState.SET_ASIDE, RequestState.OVERTAKEN:
        in_flight.move([sent], state)
        assert array() is None
        assert read_model(in_flight.read_pending([sent.id])[sent.id]) == 3


def test_a_poll_for_a_late_reply_shows_that_the_loop_is_asynchronous():
    in_flight = InFlight()
    late = [abandon(in_flight, client, 3) for client in "ab"]
    in_flight.record_poll([push(in_flight, "c", 4).id])
    assert not in_flight.is_asynchronous
    assert in_flight.list_busy_clients() == {"c"}
    in_flight.record_poll([late[0].id])
    assert in_flight.is_asynchronous
    assert in_flight.list_busy_clients() == {"a", "b", "c"}
    assert [(read_model(s.pending), s.read_model) for s in late] == [(3, None)] * 2


@pytest.mark.parametrize("polls_again", [False, True])
def test_an_old_request_is_kept_only_if_the_loop_still_polls_for_it(polls_again):
    in_flight = InFlight()
    old = push(in_flight, "slow", 1)
    in_flight.record_poll([old.id])
    for round_ in range(2, 30):
        push(in_flight, f"departed {round_}", round_)
        in_flight.record_poll([old.id] if polls_again else [])
    assert (old in in_flight.messages) == polls_again


def test_the_pushes_of_one_round_are_all_kept():
    in_flight = InFlight()
    pushed = [push(in_flight, f"client {i}", 1) for i in range(30)]
    assert in_flight.messages == pushed


def test_a_silent_client_keeps_its_oldest_and_its_newest_requests():
    """A slow client answers the oldest first, and a restarted one only the newest."""
    in_flight = InFlight()
    in_flight.record_connected(["silent", "other"])
    for round_ in range(1, 13):
        abandon(in_flight, "silent", round_)
    rounds = [sent.pending.round for sent in in_flight.messages]
    assert rounds == [1, 2, 3, 4, 9, 10, 11, 12]


def test_the_requests_of_disconnected_clients_end_first():
    in_flight = InFlight()
    in_flight.record_connected(["slow", "other"])
    in_flight.record_connected(["slow"])  # the limit follows the largest fleet
    abandon(in_flight, "slow", 1)
    for round_ in range(2, 31):
        abandon(in_flight, f"departed {round_}", round_)
    rounds = [sent.pending.round for sent in in_flight.messages]
    assert rounds == [1, *range(16, 31)]


def test_a_refused_request_is_awaited_again_only_once():
    in_flight = InFlight()
    aside, awaited = abandon(in_flight, "a", 3), send(in_flight, "b", 4)
    send(in_flight, "overdue", 4, request=OVERDUE)
    refused = list(in_flight.list_pending())
    assert in_flight.begin_second_attempts(refused) == [aside, awaited]
    assert read_model(aside.pending) == 3
    assert aside.pending.state is RequestState.POLLED
    assert awaited.pending.state is RequestState.AWAITED
    assert not in_flight.begin_second_attempts(refused)


@pytest.mark.parametrize(
    ("earlier", "answered", "is_awaited"),
    [
        ("train", "train", False),
        ("evaluate", "train", False),
        ("evaluate", "evaluate", False),
        ("train", "evaluate", True),  # in a simulation, both can run at once
    ],
)
def test_a_reply_ends_the_wait_for_earlier_requests(earlier, answered, is_awaited):
    in_flight = InFlight()
    old, other = send(in_flight, "a", 1, earlier), send(in_flight, "b", 1, earlier)
    middle, new = send(in_flight, "a", 2, answered), send(in_flight, "a", 3, answered)
    in_flight.close([middle.id], ())
    assert in_flight.messages == [old, other, new]
    assert in_flight.list_awaited() == [old] * is_awaited + [other, new]


def test_new_requests_end_the_overdue_requests_of_their_clients():
    in_flight = InFlight()
    send(in_flight, "a", 1, request=OVERDUE)
    kept = [
        send(in_flight, "a", 2),
        send(in_flight, "a", 3, request=NO_REQUEST),
        send(in_flight, "b", 1, request=OVERDUE),
    ]
    in_flight.drop_overdue({"a"})
    assert in_flight.messages == kept


@pytest.mark.parametrize(("num_errors", "has_failed"), [(2, False), (3, True)])
def test_an_abandoned_exchange_fails_only_with_more_errors_than_silent_clients(
    num_errors, has_failed
):
    in_flight, errors = InFlight(), [object() for _ in range(num_errors)]
    in_flight.record_poll([push(in_flight, client, 1).id for client in "ab"])
    assert not in_flight.record_training(errors, has_update=False)
    in_flight.set_aside_polled()
    failures = in_flight.record_training([], has_update=False)
    assert failures == (errors if has_failed else [])
    assert not in_flight.record_training([], has_update=False)  # reported once
