"""Client side of downlink compression: reconstruct models from compressed deltas.

The reference model is stored separately from the client's error-feedback state, because
the server advances the reference, whereas local training changes the residual. The
reference is saved before training starts. A client that has lost its reference reports
this to the server.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import torch

from ..errors import ProtocolError, WireError
from ..feedback_state.client import REFERENCE, ClientState
from ..model.codec import layout_of
from ..model.exact_arrays import decode_exact, split_lossy_and_exact
from ..model.lazy import from_sources, merge, provide_zeros, select, sources_of
from ..types import State, Tensors
from ..wire.protocol_versions import NEWEST
from ..wire.refusals import Refusal
from ..wire.requests import Request
from .delta import apply_delta
from .initial import fingerprint_content
from .message import Broadcast
from .reference_model import ZERO_MODEL, apply_links, fingerprint, match_fingerprint

#: Prefix of exact arrays in the state of a stored reference.
_EXACT = "exact/"
#: Keys in that state: see `_read_position`, and `Broadcast.is_approximate`.
_POSITION, _APPROXIMATE = "position", "approximate"


def apply_broadcast(
    client_state: ClientState | None,
    request: Request,
    sent: Broadcast,
    whole: Tensors,
    notes: State,
    initial: Callable[[], Tensors] = dict,
) -> tuple[ClientState, Tensors]:
    """Advance the client's reference to the server's and reconstruct the model.

    Parameters
    ----------
    client_state : ClientState, optional
        The stored state that holds the reference, if there is one.
    request : Request
        Its patterns select the exact arrays.
    sent : Broadcast
        The downlink message.
    whole : Mapping
        Uncompressed arrays that accompany the message: either the complete model, or
        the arrays that differ from the client's own initial arrays.
    notes : dict
        Stored with a new reference, in the place of the compressors' state.
    initial : callable
        Returns the client's own initial arrays.

    Returns
    -------
    tuple of ClientState and Mapping
        The state, which must be saved if it is a new object, and the model. A large
        model may be read from the stored state, so read it before saving.

    Raises
    ------
    ProtocolError
        If the message does not apply to the client's reference. The server then sends
        the model again.
    WireError
        If the message is corrupted.
    """
    before = _stored_reference(client_state, request)
    new = sent.manifest.new
    if new and sent.is_uncompressed and new != layout_of(whole):
        raise WireError("downlink: its manifest does not describe the model's arrays")
    if new and not sent.continues:
        before = _begin_reference(before, sent, initial)
    model = whole if sent.is_uncompressed else _with_exact_arrays(before)
    lossy, exact = split_lossy_and_exact(new or layout_of(model), request.exact)
    is_approximate = sent.is_approximate or _APPROXIMATE in before.state
    if sent.is_uncompressed:
        computed = match_fingerprint(select(model, lossy), sent.reference)
        is_approximate = False
        if computed != sent.reference:
            msg = (
                f"expected a model with fingerprint {sent.reference:016x}, found "
                f"{computed:016x}; the message is corrupted"
            )
            raise WireError(msg)
    else:
        advanced = _advance_reference(before, request, sent, whole, is_approximate)
        if advanced.keys() != lossy.keys():
            raise WireError("downlink: its links do not lead to the model's arrays")
        same = sent.manifest.unchanged
        bits = sent.manifest.bits
        resized = sent.manifest.resized
        changed = {n: resized.get(n, t) for n, t in exact.items() if n not in same}
        model = merge(model, advanced, decode_exact(sent.exact, changed, bits))
        model = select(model, filter(model.__contains__, new)) if new else model
    reconstructed = merge(
        model, apply_delta(model, sent.rest, lossy) if sent.rest else {}
    )
    is_new = sent.is_uncompressed or bool(new)
    if _read_position(before) == sent.reference and not is_new:
        return before, reconstructed
    # Clients with the same reference share one file, regardless of when they joined.
    # The exact arrays differ between messages, so they are stored outside that file.
    base = sent.reference
    state = notes if is_new else before.state
    state = state | {_EXACT + name: model[name] for name in exact}
    empty = {name: model[name].new_empty(0) for name in exact}
    tensors = merge(model, empty)
    if is_approximate or _POSITION in state or sent.continues:
        # The file is named by its content, which the server's fingerprint does not
        # determine here: the values differ, or the list of exact arrays does.
        position = np.array([sent.reference], "<u8").view(np.uint8)
        state[_POSITION] = torch.from_numpy(position)
        described = {repr(layout_of(tensors)): state[_POSITION]}
        base = fingerprint(tensors if is_approximate else described, NEWEST)
    if is_approximate:
        state[_APPROXIMATE] = torch.empty(0)
    stored = replace(
        before, seen=request.request_id, base=base, tensors=tensors, state=state
    )
    return stored, reconstructed


def _begin_reference(
    before: ClientState, sent: Broadcast, initial: Callable[[], Tensors]
) -> ClientState:
    """Return what the first link applies to: zeros, or the client's initial arrays."""
    base = sent.links[0].before if sent.links else sent.reference
    new = sent.manifest.new
    own = {} if base == ZERO_MODEL else initial()
    if wanted := sent.manifest.renamed:  # older servers match arrays by name
        names = {f"{fingerprint_content(x):x}": name for name, x in own.items()}
        found = ((n, names[text]) for n, text in wanted.items() if text in names)
        own = from_sources({name: sources_of(own)[key] for name, key in found})
    fitting = (name for name, t in layout_of(own).items() if new.get(name) == t)
    tensors = merge(provide_zeros(new), select(own, fitting))
    return replace(before, base=base, tensors=tensors, state={})


def _read_position(client_state: ClientState) -> int:
    """Return the fingerprint of the server's reference that a stored one stands for."""
    if _POSITION not in client_state.state:
        return client_state.base
    return int.from_bytes(client_state.state[_POSITION].numpy().tobytes(), "little")


def _with_exact_arrays(client_state: ClientState) -> Tensors:
    """Return a stored reference together with its exact arrays."""
    state = client_state.state
    exact = {n: state[_EXACT + n] for n in client_state.tensors if _EXACT + n in state}
    return merge(client_state.tensors, exact)


def _stored_reference(
    client_state: ClientState | None, request: Request
) -> ClientState:
    """Return this run's stored reference, or an empty one; reject a stale request."""
    identity = request.run_id, REFERENCE
    if client_state is None or (client_state.run_id, client_state.feedback) != identity:
        return ClientState(*identity)
    if request.request_id < client_state.seen:
        msg = (
            f"request {request.request_id} is older than request "
            f"{client_state.seen}, which has already updated the reference model; it "
            "was delayed in transit"
        )
        raise ProtocolError(msg)
    return client_state


def _advance_reference(
    before: ClientState,
    request: Request,
    sent: Broadcast,
    whole: Tensors,
    is_approximate: bool,
) -> Tensors:
    """Advance the stored reference to the server's."""
    if not before.base and (sent.continues or not sent.manifest.new):
        msg = (
            f"{Refusal.MISSING}: this client has no reference model for this run, or "
            "has lost it; the server will send the model again"
        )
        raise ProtocolError(msg)
    layout = layout_of(_with_exact_arrays(before))
    lossy, _ = split_lossy_and_exact(layout, request.exact)
    return apply_links(
        select(before.tensors, lossy),
        _read_position(before),
        sent.links,
        sent.reference,
        whole if sent.manifest.new else None,
        is_approximate=is_approximate,
    )
