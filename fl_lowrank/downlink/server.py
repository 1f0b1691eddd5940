"""Server side of downlink compression: send models as deltas to a reference."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from logging import INFO
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..errors import WireError, log
from ..model.codec import Layout, ModelCodec, layout_of
from ..model.encoding_policy import LosslessReports, select_lossless_downlink_arrays
from ..model.exact_arrays import explicitly_matched, split_lossy_and_exact
from ..model.exact_coding import encode_exact
from ..parsing.scheduled import Scheduled
from ..rng import Rng, stream
from ..types import State, Tensors, all_finite
from ..wire import protocol_versions
from ..wire.framing import open_sealed
from ..wire.manifest import Manifest, Record
from ..wire.payloads import TensorLayout, num_bytes
from .delta import compress_delta, difference
from .initial import InitialModel
from .lineage import Lineage
from .message import Broadcast, Link
from .reference_model import ZERO_MODEL, ReferenceChain, fingerprints

#: The reference advances only if the catch-up traffic for absent clients is at most
#: this fraction of the traffic since it last advanced. Advancing less often saves
#: bytes, but makes the deltas, and thus their compression errors, larger.
CATCH_UP_RATIO = 0.5
_EXACT = ModelCodec("*: identity()")
#: A client that rejects this many messages in a row only gets uncompressed models.
MAX_REFUSALS = 3


@dataclass(frozen=True)
class ModelMessage:
    """A model, encoded for all clients that hold the same reference.

    Attributes
    ----------
    data : bytes
        A packed `Broadcast`.
    reference : int
        Fingerprint of the reference that a client holds after this message.
    uncompressed_arrays : Mapping
        Uncompressed arrays that accompany ``data``: the complete model for clients
        without a usable reference, or the arrays that differ from the client's own
        initial arrays.
    is_uncompressed : bool
        Whether ``beside`` is the complete model.
    """

    data: bytes
    reference: int
    uncompressed_arrays: Tensors = field(default_factory=dict)
    is_uncompressed: bool = False


@dataclass
class Downlink:
    """Sends global models as compressed deltas against a shared reference model.

    The first reference is the initial model, or an approximation of it. For each new
    model x, the difference from the reference w is compressed once. This delta either
    advances w, in which case every client will eventually need it, or is used for this
    model only. With full participation the reference advances in every round. With
    partial participation it advances less often (see `CATCH_UP_RATIO`), because an
    absent client must later be sent all deltas that it missed.

    A client receives the deltas since the reference of its last reply. It receives the
    uncompressed reference if its own is unknown, or so old that the deltas would be
    larger. Replies need not identify the reference, because a client can only reply
    after it has applied the message. A client that already has the initial model holds
    a reference from the start.

    The server keeps one model, deltas of at most the same total size, O(1) state per
    client, and one message for each reference that clients hold.

    Attributes
    ----------
    codec : Scheduled
        The compressor, or per-layer rules.
    exact : tuple of str
        Patterns of the arrays that are sent losslessly, as values, in every message.
    seed : int
        Random seed of the compressors.
    chain : ReferenceChain, optional
        The reference and its recent deltas; None before the first message.
    rest : bytes
        Compressed delta from the reference to the last model sent; empty if the two are
        the same.
    number : int
        Number of rounds that produced that model; -1 before the first message.
    model : int
        Hash of that model; 0 if unknown.
    checks : bool
        Whether arrays that must be lossless are detected from the model's values and
        from clients' replies. False in runs resumed from a release without this
        detection.
    slopes : Mapping
        Only used in runs that started with release 0.5; see
        `compat.model_interpolation`.
    why_uncompressed : str
        Why the last model bypasses the reference and is sent uncompressed: ``"turns"``
        if it does not descend from the previous model, ``"lossless"`` if most of its
        bytes must be lossless. Empty if the model is compressed.
    lossless : set of str
        Arrays that must be lossless, judging by their values or by clients' reports.
        They are zero in the reference and are included in every message.
    uneven : set of str
        Arrays that are quantized with a bounded relative error per entry; see
        `model.encoding_policy`.
    asked : int
        Number of messages sent since the reference last advanced.
    last_asked : int
        Number of recipients of the last broadcast.
    held : dict
        Fingerprint of each client's reference, by client key.
    refusals : dict
        Number of consecutive messages that a client could not apply, by client key.
    state : dict
        State of the compressors (warm starts).
    constant : dict
        Fingerprints of the exact arrays that have not changed since the reference was
        created. All clients already have these arrays.
    reads : int
        Lowest protocol version of all recipients so far; see `ModelCodec`.
    force_lossless : bool
        Whether models are currently sent losslessly, regardless of the compressor.
    records : tuple of Record
        The message's ArrayRecords, if there are several.
    pairs : frozenset of str
        Names of complex arrays, which are sent as pairs of real numbers.
    initial : InitialModel
        Fingerprints of the initial model, for clients that already have it.
    """

    codec: Scheduled
    exact: tuple[str, ...]
    seed: int
    chain: ReferenceChain | None = None
    rest: bytes = b""
    number: int = -1
    model: int = 0
    lossless: set[str] = field(default_factory=set)
    uneven: set[str] = field(default_factory=set)
    asked: int = 0
    last_asked: int = 0
    held: dict[str, int] = field(default_factory=dict)
    refusals: dict[str, int] = field(default_factory=dict)
    state: State = field(default_factory=dict)
    constant: dict[str, int] = field(default_factory=dict)
    reads: int = protocol_versions.NEWEST
    force_lossless: bool = False
    pairs: frozenset[str] = frozenset()
    records: tuple[Record, ...] = ()
    initial: InitialModel = field(default_factory=InitialModel)
    checks: bool = True
    slopes: Mapping[str, float] = field(default_factory=dict)
    why_uncompressed: str = ""
    _reports: LosslessReports = field(default_factory=LosslessReports)
    _lineage: Lineage = field(default_factory=Lineage)
    _layout: list[tuple[str, TensorLayout]] = field(default_factory=list)
    _sent: dict[object, ModelMessage] = field(default_factory=dict)
    _exact_arrays: dict[str, Tensor] | None = None
    #: Reference of each client's last message, and whether that was uncompressed.
    _unanswered: dict[str, tuple[int, bool]] = field(default_factory=dict)

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        chain = self.chain
        self.lossless |= self._reports.pop_majority()  # include pending reports
        links = (
            [] if chain is None else [[k.before, _array(k.data)] for k in chain.links]
        )
        return {
            "exact": list(self.exact),
            "tensors": None if chain is None else chain.tensors,
            "links": links,
            "step": _array(self.rest),
            "number": -1 if self.why_uncompressed else self.number,
            "model": 0 if self.why_uncompressed else self.model,
            "lossless": sorted(self.lossless),
            "uneven": sorted(self.uneven),
            "judges": self.checks,
            "shares": self.slopes,
            "asked": self.asked,
            "last_asked": self.last_asked,
            "held": self.held,
            "refusals": self.refusals,
            "state": self.state,
            "constant": self.constant,
            "initial": self.initial.checkpoint_state(),
        }

    def load_state_dict(self, plain: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned, unless ``exact`` has changed.

        If this release cannot read the stored deltas of an older one, they are dropped,
        and clients that would need them receive the uncompressed model.
        """
        if plain["exact"] != list(self.exact):
            return
        links = [Link(before, data.tobytes()) for before, data in plain["links"]]
        self.rest = plain["step"].tobytes()
        for name in ("number", "asked", "held", "refusals", "state"):
            setattr(self, name, plain[name])
        self.model, self.lossless = plain.get("model", 0), {*plain.get("lossless", ())}
        self.last_asked = plain.get("last_asked", 0)
        self.uneven = {*plain.get("uneven", ())}
        self.checks = plain.get("judges", False)
        self.slopes = plain.get("shares", {})
        if not _are_readable([self.rest, *(link.data for link in links)]):
            links, self.number = [], -1  # forces the next model to be encoded
        self.constant = plain.get("constant", {})
        self.initial = InitialModel(*plain.get("initial", ()))
        if plain["tensors"] is not None:
            self.chain = ReferenceChain(plain["tensors"], links)

    def inspect_model(self, model: int, read: Callable[[], dict[str, Tensor]]) -> str:
        """Inspect a model before it is sent, and return `why_uncompressed`.

        Parameters
        ----------
        model : int
            Hash of the model, which distinguishes it from the previous one.
        read : callable
            See `send`.
        """
        if model != self.model:
            if self.model:
                self.number = -1  # the model may also change within a round
            self.model = model
            if not self.checks:
                return ""
            tensors = read()
            layout = layout_of(tensors)
            lossy, _ = split_lossy_and_exact(layout, self.exact)
            self.lossless |= self._reports.pop_majority()
            if self.chain is not None:  # initial weights may be an identity matrix
                arrays = {name: tensors[name].numpy() for name in lossy}
                self.lossless.update(
                    select_lossless_downlink_arrays(arrays, is_first=False)
                )
            ruled = explicitly_matched(ModelCodec(self.codec.texts[-1]).patterns, lossy)
            own = {n: t for n, t in lossy.items() if n in self.lossless - ruled}
            self._lineage.add(tensors)
            self.why_uncompressed = "" if self._lineage.is_followed else "turns"
            if 2 * num_bytes(own) >= num_bytes(layout):
                self.why_uncompressed = "lossless"
        return self.why_uncompressed

    def send(
        self,
        clients: Mapping[str, int],
        number: int,
        read: Callable[[], dict[str, Tensor]],
        num_nodes: int,
        having: Mapping[str, Collection[int]] = MappingProxyType({}),
    ) -> list[ModelMessage]:
        """Encode one model for the given clients, and return a message for each.

        Parameters
        ----------
        clients : Mapping
            Protocol version of each client, by client key.
        number : int
            Number of rounds that produced the model. Training and evaluation messages
            for the same model share all compressed data.
        read : callable
            Returns the model's tensors; called only if they are needed.
        num_nodes : int
            Total number of nodes, sampled or not.
        having : Mapping
            Fingerprints of each client's own initial arrays.
        """
        if not clients:
            return []
        self._lower_protocol_version(min(clients.values()))
        self.asked += len(clients)
        # A few clients may evaluate a model before many train it, so the size of the
        # previous broadcast counts too.
        present, self.last_asked = max(len(clients), self.last_asked), len(clients)
        if number != self.number or self.chain is None:
            own = [having.get(client, ()) for client in clients]
            self._encode_delta(number, read(), max(num_nodes - present, 0), own)
        chain = self.chain
        assert chain is not None  # set by `_encode_delta`
        sent = []
        for client, level in clients.items():
            held, missing = self.held.get(client, 0), None
            if not held and client not in self.refusals:
                missing = self.initial.missing_arrays(
                    client, having.get(client, ()), chain
                )
                held = 0 if missing is None else self.initial.reference
            links = (
                chain.links_since(held)
                if held or level >= protocol_versions.ZERO_MODEL
                else None
            )
            if self.refusals.get(client, 0) >= MAX_REFUSALS:
                links = None
            reads_manifests = level >= protocol_versions.MANIFESTS
            message = self._build_message(chain, read, links, reads_manifests, missing)
            self._unanswered[client] = message.reference, message.is_uncompressed
            sent.append(message)
        return sent

    def _lower_protocol_version(self, reads: int) -> None:
        """Lower the protocol version if needed, and drop deltas in newer formats."""
        if reads < self.reads:
            self.reads = reads
            self.number = -1  # forces the model to be encoded again
            if self.chain is not None:
                self.chain.links.clear()

    def record_encodings(self, reply: Manifest) -> None:
        """Record which arrays must be lossless according to a reply."""
        if self.checks:
            self._reports.add(
                reply.ways, () if self.chain is None else self.chain.tensors
            )

    def record_reply(self, client: str) -> None:
        """Record that a client has replied, and thus holds the reference last sent."""
        if client in self._unanswered:
            self.held[client], was_whole = self._unanswered.pop(client)
            if not was_whole:
                self.refusals.pop(client, None)

    def record_rejection(self, client: str) -> bool:
        """Record a rejected message; return whether an uncompressed one will help."""
        _, was_whole = self._unanswered.pop(client, (0, True))
        self.held.pop(client, None)
        if was_whole:
            return False
        self.refusals[client] = self.refusals.get(client, 0) + 1
        log(INFO, "Compressed: %s will be sent the uncompressed model", client)
        return True

    def _encode_delta(
        self,
        number: int,
        tensors: dict[str, Tensor],
        num_absent: int,
        own: Sequence[Collection[int]] = (),
    ) -> None:
        """Compress the delta to a new model, and advance the reference if it pays."""
        model, lossy, self._exact_arrays = self._split(tensors)
        exact_fingerprints = fingerprints(self._exact_arrays)
        self.constant = dict(self.constant.items() & exact_fingerprints.items())
        self.number, self.rest = number, b""
        self._sent.clear()
        # After a resume, only the layout of the compressed arrays is known.
        before, self._layout = self._layout, [*layout_of(tensors).items()]
        if self.force_lossless:
            self._start_chain(ReferenceChain(model), exact_fingerprints)
            return
        chain = self.chain
        prefixes = [record.prefix for record in self.records if record.prefix]
        text = self.codec.at(number + 1)
        codec = ModelCodec(text, reads=self.reads, apart=prefixes)
        ruled = explicitly_matched(codec.patterns, lossy)
        lossless_names = {
            n for n in self.lossless & lossy.keys() if all_finite(model[n])
        }
        lossless_names -= ruled
        # The reference tracks the model with the lossless arrays set to zero.
        tracked = model | {
            name: torch.zeros_like(model[name]) for name in lossless_names
        }
        if (
            chain is None
            or self._lineage.is_new
            or before not in ([], self._layout)
            or [*layout_of(chain.tensors).items()] != [*layout_of(model).items()]
        ):
            initial = InitialModel.of(model, own)
            is_known = codec.is_lossless or initial.is_held_by_clients(model, own)
            # Only the first reference is lossy. Otherwise its error would recur when
            # the server alternates between models with different layouts.
            is_first = chain is None and not is_known
            chain = (
                ReferenceChain.approximating(tracked, lossy, self.reads)
                if is_first
                else None
            )
            if chain is None or not chain.links:
                chain = ReferenceChain(model)
                initial.reference = chain.end
            self._start_chain(chain, exact_fingerprints)
            self.initial = initial
            if chain.links:
                self.rest = _encode_lossless_delta(
                    model, chain.tensors, lossy, lossless_names
                )
            return
        moves = num_absent <= CATCH_UP_RATIO * self.asked
        moves = moves or any(bool(chain.tensors[name].any()) for name in lossless_names)
        change = compress_delta(
            tracked if moves else model,
            chain.tensors,
            lossy,
            codec,
            self.state,
            stream(self.seed, "downlink", number),
            lossless_names,
            self.uneven - lossless_names,
            checks=self.checks,
        )
        if change is None or len(change.data) >= chain.num_bytes:
            self._start_chain(ReferenceChain(model), exact_fingerprints)
            return
        uneven = {
            name for name, encoding in change.harmed.items() if encoding.why == "uneven"
        }
        if change.harmed.keys() - uneven - self.lossless or uneven - self.uneven:
            self.lossless |= change.harmed.keys() - uneven
            self.uneven |= uneven
            self._encode_delta(number, tensors, num_absent, own)
            return
        self.state = change.state
        if not moves:
            self.rest = change.data
            return
        chain.advance(change.data, change.model)
        self.rest = _encode_lossless_delta(model, chain.tensors, lossy, lossless_names)
        self.asked = 0
        known = {chain.end, *(link.before for link in chain.links)}
        self.held = {c: held for c, held in self.held.items() if held in known}

    def _start_chain(self, chain: ReferenceChain, constant: dict[str, int]) -> None:
        """Switch to a new reference, which no client holds yet."""
        self.chain = chain
        self.constant = constant
        self.initial = InitialModel()
        self._lineage.is_new = False
        self.asked = 0
        self.held.clear()

    def _split(
        self, tensors: dict[str, Tensor]
    ) -> tuple[dict[str, Tensor], Layout, dict[str, Tensor]]:
        """Return the lossy arrays, their payload layout, and the exact arrays."""
        lossy, exact = split_lossy_and_exact(layout_of(tensors), self.exact)
        return {k: tensors[k] for k in lossy}, lossy, {k: tensors[k] for k in exact}

    def _build_message(
        self,
        chain: ReferenceChain,
        read: Callable[[], dict[str, Tensor]],
        links: tuple[Link, ...] | None,
        reads_manifests: bool,
        missing: frozenset[str] | None,
    ) -> ModelMessage:
        """Build a message, cached for all clients that hold the same reference.

        For a client that starts from its own initial arrays, ``missing`` names the
        arrays that it still needs.
        """
        key = -1 if links is None else len(links), reads_manifests, missing
        if key not in self._sent:
            if self._exact_arrays is None:  # resumed between two broadcasts of a model
                _, _, self._exact_arrays = self._split(read())
            exact_arrays = self._exact_arrays
            beside = {name: chain.tensors[name] for name in missing or ()}
            sent = Broadcast(chain.end, chain.num_bytes, rest=self.rest)
            if links is None:
                sent = replace(
                    sent, is_uncompressed=True, manifest=Manifest(self.records)
                )
                beside = chain.tensors | exact_arrays
            else:
                begins = bool(links) and links[0].before == ZERO_MODEL
                begins = begins or missing is not None
                same = (
                    frozenset(self.constant)
                    if reads_manifests and not begins
                    else frozenset()
                )
                moved = {n: x for n, x in exact_arrays.items() if n not in same}
                data, bits = encode_exact(moved, self.reads)
                new = layout_of(read()) if begins else {}
                pairs = self.pairs & new.keys()
                manifest = Manifest(self.records, new, same, bits=bits, complex=pairs)
                sent = replace(sent, links=links, exact=data, manifest=manifest)
            self._sent[key] = ModelMessage(
                sent.pack(), chain.end, beside, sent.is_uncompressed
            )
        return self._sent[key]


def _encode_lossless_delta(
    model: Tensors, reference: Tensors, lossy: Layout, names: Collection[str]
) -> bytes:
    """Encode a lossless delta for the arrays that the reference does not track."""
    if not names:
        return b""
    own = {name: (model if name in names else reference)[name] for name in lossy}
    return _EXACT.encode(difference(own, reference, lossy), {}, Rng(0))[0]


def _are_readable(payloads: Sequence[bytes]) -> bool:
    """Whether this release can read all non-empty payloads."""
    try:
        for data in filter(None, payloads):
            open_sealed(data)
    except WireError:
        return False
    return True


def _array(data: bytes) -> np.ndarray[Any, np.dtype[np.uint8]]:
    return np.frombuffer(data, np.uint8)
