"""Keeps the bits that a client has omitted from its last masked reply.

Under secure aggregation the server may ask for them in a second request, which another
process may serve. The next masked reply replaces them.
"""

from contextlib import suppress
from typing import Literal

from flwr.app import Context

from fl_lowrank.errors import CompressionError
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.wire.requests import Request

from .storage import Home, choose
from .storage.default import LARGE_BYTES


def save_omitted_bits(
    where: Home | Literal["auto"],
    context: Context,
    request: Request,
    model_bytes: int,
    data: bytes,
) -> None:
    """Store the bits if possible; the reply is usable without them."""
    state = ClientState(
        request.run_id, "plain", seen=request.request_id, pending=(1, data)
    )
    with suppress(CompressionError):
        home = choose(where, context, request.run_id, model_bytes)
        with home.open(context, request.run_id, "omitted-bits") as slot:
            slot.save(state)


def load_omitted_bits(
    where: Home | Literal["auto"], context: Context, run_id: bytes
) -> bytes:
    """Return the newest stored bits of a run; empty if there are none.

    The backend may depend on the model's size, which a second request does not name.
    """
    found = {(0, 0): b""}
    for model_bytes in 0, LARGE_BYTES + 1:
        with suppress(CompressionError):
            home = choose(where, context, run_id, model_bytes)
            with home.open(context, run_id, "omitted-bits") as slot:
                state = slot.memory
                if state is not None and state.run_id == run_id and state.pending:
                    found[state.seen] = state.pending[1]
    return found[max(found)]
