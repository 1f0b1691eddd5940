"""Decides whether a message gets a request, is sent without one, or is withheld.

A client returns its personal arrays unless a request names them. With ``personal=``, a
model is therefore never sent without a request.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from flwr.app import Message

from fl_lowrank.flower.model import Model
from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.facts import matches
from fl_lowrank.plan.rules import Reason

from ..incoming.matching import PendingRequest, purpose_of
from .run_state import RunState

_PERSONAL = "its reply could hold the arrays of personal=, since "
_NOT_REGISTERED = (
    "the client has not registered; the log says why, or that it is still starting"
)
#: Why a message can have no request, and what to do, by its obstacle.
_OBSTACLES: dict[Reason | Cause, str] = {
    Reason.SEVERAL_MESSAGES: "the client has yet to answer another model; send it one "
    "at a time, and call grid.give_up for a reply that you no longer wait for",
    Reason.OTHER_MESSAGE: "only a message to train or evaluate keeps those on the "
    "client; remove them from this message",
    Cause.NOT_REGISTERED: _NOT_REGISTERED,
    Cause.SECURE_NOT_REGISTERED: _NOT_REGISTERED,
    Cause.SECURE_UNTOUCHED: "this secure aggregation is not compressed; the log says "
    "why",
}
_NO_MODEL = "it does not hold the global model as NumPy arrays; send that model"
_PUSHED = "a strategy pushes it while it selects clients; use grid.send_and_receive"


def admit_messages(
    state: RunState,
    messages: Sequence[Message],
    awaited: Sequence[PendingRequest],
    *,
    busy: Collection[str] = (),
    obstacle: Reason | Cause | None = None,
) -> Iterator[tuple[PendingRequest, str | None]]:
    """Yield each of ``awaited`` with its ``bypass``, and the reason to withhold it.

    A client's error-feedback state belongs to one model and changes one update at a
    time. A client therefore gets no request if it is sent several messages at once, or
    is ``busy`` with an earlier one. With ``personal=``, the first of several gets one,
    since the others are withheld.

    ``obstacle`` says why none of the messages can carry a request, if the caller knows.
    """
    registry = state.registry
    has_personal = bool(state.uplink.personal)
    counts = Counter(pending.client for pending in awaited)
    taken = {*busy, *(c for c, n in counts.items() if n > 1 and not has_personal)}
    for message, pending in zip(messages, awaited, strict=True):
        node = message.metadata.dst_node_id
        withheld = registry.exclusions.explain(node)
        lacks_mod = has_personal and not registry.is_registered(node)
        bypass = obstacle
        if bypass is None and (withheld or lacks_mod or registry.is_pending(node)):
            bypass = Cause.NOT_REGISTERED
        elif bypass is None and pending.client in taken:
            bypass = Reason.SEVERAL_MESSAGES
        taken.add(pending.client)

        has_model = pending.purpose == "train" or pending.sent.num_bytes > 0
        if has_personal and has_model and bypass is not None:
            withheld = withheld or _PERSONAL + _OBSTACLES.get(bypass, _NO_MODEL)
        yield replace(pending, bypass=bypass), withheld


def find_exposure(state: RunState, message: Message) -> str | None:
    """Return why a message that is sent as it is, such as a query, must be withheld."""
    personal = state.uplink.personal
    if not personal:
        return None
    if purpose_of(message):
        return _PERSONAL + _PUSHED
    model = Model(dict(message.content.array_records.items()))
    if any(matches(name, personal) for name in model.sizes):
        return _PERSONAL + _OBSTACLES[Reason.OTHER_MESSAGE]
    return None
