"""Reads a submodel or a personalized model from a server of release 0.8.

Each array comes from the first of these places that has it: the shared model, whose
broadcast accompanies the message; the last own model that the client has stored; or the
message itself, which codes the array on its own.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace

from ..downlink.delta import apply_delta
from ..errors import ProtocolError, WireError
from ..feedback_state.client import ClientState
from ..model.codec import Layout, layout_of
from ..model.exact_arrays import decode_exact, split_lossy_and_exact
from ..model.lazy import merge, provide_zeros, select
from ..types import Tensors
from ..wire.framing import open_sealed
from ..wire.manifest import Manifest
from ..wire.requests import VERSION, Request

#: Key of the Array that carries a model other than the shared one.
OWN_KEY = "fl-lowrank-own"
#: Stored instead of a method's name in the state that holds a client's own model.
OWN_MODEL = "own-model"
_MAGIC = b"FO"
_HEADER = struct.Struct("<QQ")


@dataclass(frozen=True)
class OwnMessage:
    """A model that is sent to one client, or to a few.

    Attributes
    ----------
    digest, base : int
        Hash of this model, and of the stored model that it builds on; 0 for none.
    manifest : Manifest
        The records and layouts of all arrays. ``renamed`` lists those of the shared
        model, and ``unchanged`` those of the stored model.
    delta, exact : bytes
        The other arrays: those that are coded on their own, and the exact ones.
    """

    digest: int
    base: int
    manifest: Manifest
    delta: bytes
    exact: bytes

    @staticmethod
    def unpack(data: bytes) -> OwnMessage:
        """Parse a message; raise `WireError` if the data are invalid."""
        reader = open_sealed(data, _MAGIC, VERSION)
        digest, base = _HEADER.unpack(reader.take(_HEADER.size))
        manifest, delta, exact = (reader.take_framed() for _ in range(3))
        reader.finish()
        return OwnMessage(digest, base, Manifest.unpack(manifest), delta, exact)

    def split_sent_arrays(self, patterns: Sequence[str]) -> tuple[Layout, Layout]:
        """Return the layouts of the arrays in ``delta`` and in ``exact``."""
        manifest = self.manifest
        known = manifest.unchanged.union(manifest.renamed)
        sent = {name: t for name, t in manifest.new.items() if name not in known}
        lossy, _ = split_lossy_and_exact(sent, patterns)
        lossy = {name: t for name, t in lossy.items() if name not in manifest.bits}
        return lossy, {name: t for name, t in sent.items() if name not in lossy}


def apply_own_message(
    client_state: ClientState | None,
    request: Request,
    sent: OwnMessage,
    shared: Tensors,
) -> tuple[ClientState, Tensors]:
    """Return the state that a client stores, and the model of a message.

    Raises
    ------
    ProtocolError
        If the client lacks the stored model that the message builds on.
    WireError
        If the message is corrupted.
    """
    manifest = sent.manifest
    empty = ClientState(request.run_id, OWN_MODEL)
    if client_state is None or client_state.run_id != request.run_id:
        client_state = empty
    if sent.base and client_state.base not in (sent.base, sent.digest):
        msg = (
            "this client has lost its last model; the server will send all of the next"
        )
        raise ProtocolError(msg)
    lossy, exact = sent.split_sent_arrays(request.exact)
    zeros = provide_zeros({name: manifest.new[name] for name in lossy})
    stored = client_state.tensors
    arrays = merge(
        select(shared, shared.keys() & manifest.renamed),
        select(stored, stored.keys() & manifest.unchanged),
        apply_delta(zeros, sent.delta, lossy) if lossy else {},
        decode_exact(sent.exact, exact, manifest.bits),
    )
    if layout_of(arrays) != manifest.new:
        raise WireError("own model: its arrays do not match its manifest")
    model = select(arrays, manifest.new)
    if client_state.base == sent.digest:
        return client_state, model
    own = select(model, (name for name in model if name not in manifest.renamed))
    return replace(empty, seen=request.request_id, base=sent.digest, tensors=own), model
