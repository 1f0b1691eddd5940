"""Keeps a client's reply within its ``budget()``, and within the device's limit.

An update is first encoded as the server has asked. If that reply is too large, the
update is encoded again with `Budget`, and the residual keeps what is left out.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Protocol

import torch

from fl_lowrank.compressors import Budget, Identity
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.limits import fit_budget, is_starving
from fl_lowrank.model.codec import Layout, ModelCodec
from fl_lowrank.types import State
from fl_lowrank.wire.requests import Reply, Request

from .limits import Limits

#: A reply, and the state that the client has after it.
type Attempt = tuple[Reply, ClientState]

#: Key in `ClientState.state`, if the limit has cut the last update: the bytes that the
#: reply has needed beside its budget.
_OVERHEAD_KEY = "\x01limit"
#: A first guess at these bytes: the header, and a short manifest.
_OVERHEAD_BYTES = 160
_LOSSLESS = "the reply's lossless arrays, masks and headers alone do not fit"


class Encoder(Protocol):
    """Encodes an update, given the state of the compressors."""

    def __call__(
        self, state: State, codec: ModelCodec, *, is_cut: bool = False
    ) -> Attempt:
        """With ``is_cut``, no error target makes arrays more precise."""


def is_update_cut(client_state: ClientState) -> bool:
    """Return whether the upload limit has cut the client's last update."""
    return _OVERHEAD_KEY in client_state.state


def encode_within_limits(
    encode: Encoder,
    codec: ModelCodec,
    layout: Layout,
    client_state: ClientState,
    request: Request,
    limits: Limits,
) -> Attempt:
    """Return the usual reply if the upload limit allows it, or else a smaller one.

    Raises
    ------
    SettingError
        If not even the smallest update fits.
    """
    state = dict(client_state.state)
    overhead = int(state.pop(_OVERHEAD_KEY, _OVERHEAD_BYTES))
    usual, usual_state = _encode_as_asked(partial(encode, state), codec)
    room = limits.upload - request.spent_bytes
    if not limits.upload or (usual_size := len(usual.pack())) <= room:
        return usual, usual_state
    state = dict(usual_state.state)  # the usual compressors keep their warm starts
    del usual, usual_state

    # A rule that names arrays as lossless holds, but a lossless uplink cannot.
    lossless = layout.keys() - (codec.lossy_names(layout) or layout)
    overrides = dict.fromkeys(lossless, Identity())

    def encode_with(budget: int) -> tuple[int, tuple[int, Attempt]]:
        smaller = codec.with_only(Budget(budget)).with_overrides(overrides)
        attempt = encode({}, smaller, is_cut=True)
        return len(attempt[0].pack()), (budget, attempt)

    size, (budget, (reply, next_state)) = fit_budget(encode_with, room, room - overhead)
    fixed = max(size - budget, 0)
    weights = max(usual_size - fixed, 0)
    limits.check_upload(min(size, usual_size), _LOSSLESS, request.spent_bytes, weights)
    state[_OVERHEAD_KEY] = torch.tensor([room - budget], dtype=torch.float64)
    is_starved = is_starving(limits.upload, fixed, weights)
    reply = replace(reply, is_cut=True, is_starved=is_starved)
    return reply, replace(next_state, state=state)


def _encode_as_asked(
    encode: Callable[[ModelCodec], Attempt], codec: ModelCodec
) -> Attempt:
    """Encode with a codec, whose `Budget` also covers the rest of the reply.

    Lossless arrays that would take more than half of the budget come on top of it.
    """
    limit = codec.size_limit
    if limit is None or limit <= _OVERHEAD_BYTES:
        return encode(codec)

    def encode_with(budget: int) -> tuple[int, Attempt]:
        attempt = encode(codec.with_size_limit(budget))
        return len(attempt[0].pack()), attempt

    budget = limit - _OVERHEAD_BYTES
    size, attempt = fit_budget(encode_with, limit, budget, floor=1 + budget // 2)
    return attempt if size <= limit else encode(codec)
