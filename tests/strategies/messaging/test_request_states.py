"""The rules by which `InFlight` awaits, sets aside and drops requests."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import Metadata

from fl_lowrank.flower.sent_model import SentModel
from fl_lowrank.strategies.incoming.matching import NO_REQUEST, PendingRequest
from fl_lowrank.strategies.messaging.in_flight import InFlight, SentMessage
from tests.support.small_runs import record_of


def send(in_flight: InFlight, client: str, round_: int) -> str:
    """Add a request whose model holds the round's number, and return its ID."""
    id_ = f"{client}{round_}"
    metadata = Metadata(0, id_, 0, 1, "", "", 0.0, 60.0, "train")
    model = SentModel({"arrays": record_of(w=np.full(3, float(round_)))})
    request = replace(NO_REQUEST, deadline=math.inf)
    pending = PendingRequest(client, round_, "train", model, request)
    in_flight.add(SentMessage(metadata, pending, "train"))
    return id_


def push(in_flight: InFlight, client: str, round_: int) -> str:
    """Send a request as a loop does that does not wait for the reply."""
    in_flight.record_new_messages(round_)
    id_ = send(in_flight, client, round_)
    in_flight.record_push([id_])
    return id_


@pytest.mark.parametrize("polls_again", [False, True])
def test_an_old_request_is_kept_only_if_the_loop_still_polls_for_it(polls_again):
    in_flight = InFlight()
    old = push(in_flight, "slow", 1)
    in_flight.record_poll([old])
    for round_ in range(2, 30):
        push(in_flight, f"departed {round_}", round_)
        if polls_again:
            in_flight.record_poll([old])
    assert (old in in_flight.list_pending()) == polls_again
