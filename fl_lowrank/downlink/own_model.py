"""Sends a model that is not the shared one: a submodel, or a personalized model.

Each array comes from the first of these places that has it: the shared model, whose
broadcast accompanies the message; the last own model that the client has stored; or the
message itself, which codes the array on its own. The server remembers only a hash of
each array that a client has stored.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from ..errors import ProtocolError, WireError
from ..feedback_state.client import ClientState
from ..flower.arrays import Model, copy_to_tensors, provide_tensors
from ..model.codec import Layout, ModelCodec, layout_of, read_sizes
from ..model.exact_arrays import decode_exact, encode_exact, split_lossy_and_exact
from ..model.lazy import merge, provide_zeros, select
from ..plan.costs import ArrayCost, divide_group_sizes
from ..plan.rules import ArrayPlan, Mode, Reason
from ..types import Tensors
from ..wire.framing import open_sealed, prefix_with_length, seal
from ..wire.manifest import Manifest
from ..wire.payloads import num_bytes
from ..wire.requests import VERSION, Request
from .delta import apply_delta, list_sizes
from .standalone import encode_standalone, list_infinite

#: Stored instead of a method's name in the state that holds a client's own model.
OWN_MODEL = "own-model"
_MAGIC = b"FO"
_HEADER = struct.Struct("<QQ")
_HASH_BYTES = 8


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

    def pack(self) -> bytes:
        """Serialize the message."""
        parts = map(prefix_with_length, (self.manifest.pack(), self.delta, self.exact))
        header = _HEADER.pack(self.digest, self.base)
        return seal(header, *parts, magic=_MAGIC, version=VERSION)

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


class _Stored(NamedTuple):
    """What the server knows of a client's stored model."""

    digest: int = 0
    num_bytes: int = 0
    hashes: bytes = b""

    def list_hashes(self) -> set[bytes]:
        ends = range(0, len(self.hashes), _HASH_BYTES)
        return {self.hashes[begin : begin + _HASH_BYTES] for begin in ends}


@dataclass
class OwnModels:
    """The server's side: encodes own models, and records what each client has stored.

    A resumed server knows no stored model, and sends each one again.
    """

    _stored: dict[str, _Stored] = field(default_factory=dict)
    _unanswered: dict[str, _Stored] = field(default_factory=dict)
    #: The latest messages, since several clients may get one model at different times.
    _recent: dict[object, tuple[bytes, list[ArrayCost]]] = field(default_factory=dict)

    def encode(
        self,
        client: str,
        model: Model,
        shared: Collection[str],
        plans: Mapping[str, ArrayPlan],
        codec: ModelCodec,
        patterns: Sequence[str],
        reason: Reason,
    ) -> tuple[bytes, list[ArrayCost]]:
        """Return a client's packed message, and the costs of its arrays.

        Parameters
        ----------
        client : str
            The client's key.
        model : Model
            The model to send.
        shared : collection of str
            Its arrays that the client gets from the shared model. They have no costs.
        plans, codec, patterns
            The downlink's plans, codec, and patterns of exact arrays.
        reason : Reason
            Why the model is not the shared one.
        """
        own = {n: t for n, t in model.layout.items() if n not in shared}
        hashes = {name: _hash_array(name, model) for name in own}
        joined, last = b"".join(hashes.values()), self._stored.get(client, _Stored())
        digest = int.from_bytes(_hash(joined), "little") or 1
        # A client chooses the place of its state by the model's size.
        known = last.list_hashes() if last.num_bytes == num_bytes(own) else set()
        held = frozenset(name for name in own if hashes[name] in known)
        self._unanswered[client] = _Stored(digest, num_bytes(own), joined)
        form = model.records, *model.layout.items()  # also of the shared arrays
        key = digest, form, held, last.digest if held else 0, reason
        if key not in self._recent:
            manifest = Manifest(
                model.records if len(model.records) > 1 else (),
                model.layout,
                held,
                complex=model.list_complex(),
                renamed={name: name for name in model.layout if name in shared},
            )
            empty = OwnMessage(digest, last.digest if held else 0, manifest, b"", b"")
            sent = _fill_message(empty, model, plans, codec, patterns)
            self._make_room(num_bytes(model.layout))
            self._recent[key] = (
                sent.pack(),
                _list_costs(sent, model, plans, patterns, reason),
            )
        return self._recent[key]

    def _make_room(self, most: int) -> None:
        while sum(len(data) for data, _ in self._recent.values()) > most:
            del self._recent[next(iter(self._recent))]

    def withdraw_message(self, client: str) -> None:
        """Record that a client's next reply says nothing about its stored model.

        If only the reply was lost, the client has replaced that model.
        """
        if self._unanswered.pop(client, None) not in (None, self._stored.get(client)):
            self._stored.pop(client, None)

    def record_reply(self, client: str) -> None:
        """Record that a client has replied, and thus has stored its last own model."""
        if client in self._unanswered:
            self._stored[client] = self._unanswered.pop(client)

    def record_rejection(self, client: str) -> bool:
        """Record a rejected message; return whether it relied on a stored model."""
        was_sent = self._unanswered.pop(client, None) is not None
        return self._stored.pop(client, None) is not None and was_sent


def _hash(*parts: bytes) -> bytes:
    digest = hashlib.blake2b(digest_size=_HASH_BYTES)
    for part in parts:
        digest.update(part)
    return digest.digest()


def _hash_array(name: str, model: Model) -> bytes:
    return _hash(repr((name, model.layout[name])).encode(), model.arrays[name].data)


def _fill_message(
    sent: OwnMessage,
    model: Model,
    plans: Mapping[str, ArrayPlan],
    codec: ModelCodec,
    patterns: Sequence[str],
) -> OwnMessage:
    """Encode the arrays that a client has neither stored nor in the shared model."""
    lossy, exact = sent.split_sent_arrays(patterns)
    tensors = provide_tensors({name: model.views[name] for name in lossy})
    infinite = set(list_infinite(tensors))
    names = (name for name in model.layout if name in exact or name in infinite)
    data, bits = encode_exact(
        copy_to_tensors({name: model.views[name] for name in names}), codec.reads
    )
    finite = select(tensors, (name for name in lossy if name not in infinite))
    lossless = [name for name in finite if plans[name].mode is Mode.LOSSLESS]
    delta = encode_standalone(finite, codec, lossless)[0] if finite else b""
    return replace(
        sent, manifest=replace(sent.manifest, bits=bits), delta=delta, exact=data
    )


def _list_costs(
    sent: OwnMessage,
    model: Model,
    plans: Mapping[str, ArrayPlan],
    patterns: Sequence[str],
    reason: Reason,
) -> list[ArrayCost]:
    lossy, exact = sent.split_sent_arrays(patterns)
    groups = [*list_sizes(sent.delta, lossy), *read_sizes(sent.exact, [*exact]).items()]
    sizes, costs = divide_group_sizes(groups, model.sizes), []
    for name in (name for name in model.layout if name not in sent.manifest.renamed):
        plan = plans[name]
        why = (Mode.COMPRESSED, reason) if plan.is_lossy else (plan.mode, plan.reason)
        costs.append(ArrayCost(name, *why, sizes[name], model.sizes[name]))
    return costs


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
    manifest, empty = sent.manifest, ClientState(request.run_id, OWN_MODEL)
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
