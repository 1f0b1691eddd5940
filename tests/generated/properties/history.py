"""What the protocol promises about each training call, given the calls before it."""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from tests.generated.app import RESTARTS
from tests.generated.behaviors import to_real
from tests.generated.properties.compare import may_be_delta
from tests.generated.record import Call, Record


@dataclass(frozen=True)
class Turn:
    """A training call in its context.

    Attributes
    ----------
    last : Call, optional
        The client's last committed call, whose state this call must start from.
    weight : float
        The weight of the client in an aggregated feedback state.
    is_accepted : bool
        Whether the server must accept the reply.
    members : dict
        By client, the last committed turn that is in the aggregated feedback state
        when this call begins.
    follows_delta : bool
        Whether the client's last reply, committed or not, may have counted as deltas.
    """

    call: Call
    last: Call | None
    weight: float
    is_accepted: bool
    members: dict[int, Turn]
    follows_delta: bool


def _compute_typical(numbers: list[int]) -> float:
    """Return a running geometric mean, in which the last number counts at least 30%."""
    logarithm = 0.0
    for count, number in enumerate(numbers, 1):
        logarithm += max(1.0 / count, 0.3) * (math.log(number) - logarithm)
    return math.exp(logarithm)


def _list_restarts(record: Record) -> list[int]:
    """Return the rounds whose model abandons the training, as a harsh clamp may."""
    if record.app.edit != "clamp":
        return [3] if record.app.edit in RESTARTS else []
    floats = [i for i, spec in enumerate(record.app.arrays) if spec.is_float]
    models = {call.round: call.sent for call in record.trainings}

    def is_unrelated(old, new):
        names = [i for i in floats if i in old and old[i].shape == new[i].shape]
        move = sum(
            np.linalg.norm(to_real(new[i]) - to_real(old[i])) ** 2 for i in names
        )
        return move > 1.25 * sum(np.linalg.norm(to_real(new[i])) ** 2 for i in names)

    return [r for (_, a), (r, b) in pairwise(models.items()) if is_unrelated(a, b)]


def list_turns(record: Record) -> Iterator[Turn]:
    """Follow the commits, rollbacks and resets that the manual describes."""
    app = record.app
    members: dict[int, Turn] = {}
    reported = defaultdict[int, list[int]](list)  # the examples of accepted replies
    deltas: set[Call] = set()  # the calls whose replies may have counted as deltas
    bases: dict[Call, Call | None] = {}  # the state from which each call has started
    restarts = [] if app.is_stateful else _list_restarts(record)
    reset_after = None  # the round in which the server has learned of such a loss
    for call in record.trainings:
        client = call.client
        if reset_after is not None and call.round != reset_after:
            members, reset_after = {}, None
        since = members[client].call.round if client in members else call.round
        if any(since < round_ <= call.round for round_ in restarts):
            del members[client]
        # A node can commit its last update or roll it back, and has no other state.
        stored = call.last_saved, bases.get(call.last_saved)
        is_lost = client in members and members[client].call not in stored
        member = None if is_lost else members.get(client)
        is_accepted = call.has_arrived
        if is_accepted and is_lost and app.is_stateful and app.memory == "sum":
            is_accepted, reset_after = False, call.round
        weight = 1.0
        if app.is_stateful and app.gets_mean:
            # A client joins with its typical number of examples, and keeps that weight.
            examples = app.count_examples(client, call.round)
            typical = _compute_typical(reported[client] or [examples])
            weight = members[client].weight if client in members else typical
            if is_accepted:
                reported[client].append(examples)
        last = bases[call] = member and member.call
        follows_delta = last in deltas or call.last_saved in deltas
        if may_be_delta(app, call, follows_delta=follows_delta):
            deltas.add(call)
        turn = Turn(call, last, weight, is_accepted, dict(members), follows_delta)
        yield turn
        if call.unit and is_accepted:  # at rate 0, no state changes
            members[client] = turn
        for evicted in call.evicted & members.keys():
            if app.is_stateful and app.memory == "sum":
                reset_after = call.round
            del members[evicted]
