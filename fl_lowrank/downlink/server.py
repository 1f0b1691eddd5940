"""Server side of downlink compression: send models as deltas to a reference."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from ..compat.compressors import downgrade_downlink_spec
from ..errors import WireError
from ..flower.arrays import Model, copy_to_tensors, view_as_tensor
from ..model.codec import Layout, ModelCodec, layout_of
from ..model.exact_arrays import encode_exact, split_lossy_and_exact
from ..model.lazy import NumpyViews, merge, provide_zeros, select
from ..parsing.scheduled import Scheduled
from ..plan.costs import ArrayCost
from ..plan.downlink import DownlinkPlanner, review_plans
from ..plan.facts import IMPLIED_PATTERNS, MessageFacts, Patterns
from ..plan.relations import find_predictors
from ..plan.rules import ArrayPlan, Mode, Reason, plan_message
from ..rng import Rng, stream
from ..sampling import Arrays
from ..types import State, Tensors, all_finite
from ..wire import protocol_versions
from ..wire.framing import open_sealed
from ..wire.manifest import Manifest
from ..wire.payloads import TensorLayout, num_bytes
from .clients import MAX_REFUSALS, ClientReferences
from .costs import list_costs
from .delta import Delta, Plans, difference, split_delta
from .initial import InitialModel
from .lineage import Lineage
from .message import Broadcast, Link
from .own_model import OwnModels
from .reference_model import ZERO_MODEL, ReferenceChain, fingerprints, split_link
from .standalone import MIN_MODEL_BYTES, START_RATIO, encode_standalone, list_infinite

#: A client gets the reference on its own if the deltas that it has missed are this many
#: times as large. Deltas have the advantage of leaving no error.
_MAX_CATCH_UP = 1.25
#: A model that has grown more needs a new chain, which clients may store elsewhere.
_MAX_GROWTH = 4
_EXACT = ModelCodec("*: identity()")


@dataclass(frozen=True)
class ModelMessage:
    """A model, encoded for all clients that hold the same reference.

    Attributes
    ----------
    data : bytes
        A packed `Broadcast`.
    uncompressed_arrays : Mapping
        Uncompressed arrays that accompany ``data``: the complete model for clients
        without a usable reference, or the arrays that differ from the client's own
        initial arrays.
    costs : sequence of ArrayCost
        The bytes of each array.
    """

    data: bytes
    uncompressed_arrays: Tensors
    costs: Sequence[ArrayCost]


@dataclass
class CurrentModel:
    """The global model that was planned last, and what has been encoded of it.

    Attributes
    ----------
    digest : int
        Hash of the model; 0 if unknown.
    number : int
        Number of rounds that produced the model; -1 while it is not encoded.
    plans : dict
        The plan of each array.
    bypass : Reason, optional
        Why the model bypasses the reference, if it does.
    is_lossless : bool
        Whether all clients must get the model exactly.
    rest : bytes
        Compressed delta from the reference to the model; empty if they are the same.
    messages : dict
        The messages that have been built, by what their recipients hold.
    """

    digest: int = 0
    number: int = -1
    plans: dict[str, ArrayPlan] = field(default_factory=dict)
    bypass: Reason | None = None
    is_lossless: bool = False
    rest: bytes = b""
    messages: dict[object, ModelMessage] = field(default_factory=dict)


class _Route(NamedTuple):
    """How a client gets from what it holds to the reference.

    Attributes
    ----------
    links : tuple of Link, optional
        The deltas; None if the client needs the uncompressed reference.
    reads_manifests : bool
        Whether the client's release can be told which arrays are unchanged.
    missing, known
        For a client that starts from its own initial arrays: the names of those that it
        lacks, and the fingerprints of the others by name.
    continues, is_approximate : bool
        See `Broadcast`.
    """

    links: tuple[Link, ...] | None
    reads_manifests: bool
    missing: frozenset[str] | None = None
    known: tuple[tuple[str, str], ...] = ()
    continues: bool = False
    is_approximate: bool = False


class _Arrays:
    """A model's arrays as tensors, which must not be modified."""

    def __init__(self, model: Model, patterns: Sequence[str]) -> None:
        self.model = model
        self.lossy, self.exact = split_lossy_and_exact(model.layout, patterns)

    @cached_property
    def lossy_tensors(self) -> Tensors:
        return {name: view_as_tensor(self.model.views[name]) for name in self.lossy}

    @cached_property
    def exact_tensors(self) -> dict[str, Tensor]:
        return copy_to_tensors({name: self.model.views[name] for name in self.exact})


@dataclass
class Downlink:
    """Sends global models as compressed deltas against a shared reference model.

    The first reference is the initial model, or an approximation of it. For each new
    model x, the difference from the reference w is compressed once. This delta either
    advances w, in which case every client will eventually need it, or is used for this
    model only. With full participation the reference advances in every round. With
    partial participation it advances less often, because an absent client must later be
    sent all deltas that it missed.

    A client receives the deltas since the reference of its last reply. It receives the
    reference coded on its own if it holds none, or one so old that the deltas would be
    larger. A client that already has the initial model holds a reference from the
    start. If the model's layout changes, each array keeps its reference if it can.

    The server keeps one model and deltas of at most the same total size, on disk if the
    model is large. It also keeps O(1) state per client, and one message for each
    reference that clients hold.

    Attributes
    ----------
    codec : Scheduled
        The compressor, or per-layer rules.
    exact : tuple of str
        Patterns of the arrays that are sent losslessly, as values, in every message.
    seed : int
        Random seed of the compressors.
    min_bytes : int
        Smaller models are sent uncompressed.
    chain : ReferenceChain, optional
        The reference and its recent deltas; None before the first message.
    clients : ClientReferences
        The reference that each client holds.
    planner : DownlinkPlanner
        Decides how each array is sent.
    lineage : Lineage
        Tells whether a model descends from the reference.
    current : CurrentModel
        The last model, with its plans and messages.
    initial : InitialModel
        Fingerprints of the initial model, for clients that already have it.
    own : OwnModels
        Sends the models that are not the shared one.
    home_bytes : int
        The size of the chain's first model, by which clients choose where to store the
        reference; 0 for the present size.
    state : dict
        State of the compressors (warm starts).
    reads : int
        Lowest protocol version of all recipients so far; see `ModelCodec`.
    max_nmse : float
        Lowers the error targets of ``codec`` that are larger.
    keeps_zeros : bool
        Whether clients receive the last encoded model with exactly its zeros.
    slopes : Mapping
        Only used in runs that started with release 0.5; see
        `compat.model_interpolation`.
    """

    codec: Scheduled
    exact: tuple[str, ...]
    seed: int
    min_bytes: int = 0
    chain: ReferenceChain | None = None
    clients: ClientReferences = field(default_factory=ClientReferences)
    planner: DownlinkPlanner = field(default_factory=DownlinkPlanner)
    lineage: Lineage = field(default_factory=Lineage)
    current: CurrentModel = field(default_factory=CurrentModel)
    initial: InitialModel = field(default_factory=InitialModel)
    own: OwnModels = field(default_factory=OwnModels)
    home_bytes: int = 0
    state: State = field(default_factory=dict)
    reads: int = protocol_versions.NEWEST
    max_nmse: float = 1.0
    keeps_zeros: bool = True
    slopes: Mapping[str, float] = field(default_factory=dict)
    _first_reason: Reason = Reason.INITIAL  # see `list_costs`
    _own_lossy: Layout = field(default_factory=dict)  # of the last own model
    #: The reference that was last coded on its own: its fingerprint, and that link.
    _standalone: tuple[int, Link] | None = None

    @property
    def number(self) -> int:
        """Number of rounds that produced the last encoded model; -1 for none."""
        return self.current.number

    @property
    def _patterns(self) -> Patterns:
        return Patterns(self.exact, rules=ModelCodec(self.codec.texts[-1]).patterns)

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        chain, clients, current = self.chain, self.clients, self.current
        links = [] if chain is None else chain.links
        return {
            "exact": list(self.exact),
            "tensors": None if chain is None else chain.tensors,
            "links": [[link.before, _array(link.data)] for link in links],
            "constant": {} if chain is None else chain.constant,
            "untracked": [] if chain is None else sorted(chain.untracked),
            "form": None if chain is None else chain.form,
            "reads": self.reads if chain is None else chain.reads,
            "step": _array(current.rest),
            "number": current.number,
            "model": 0 if current.bypass else current.digest,
            "shares": self.slopes,
            "keeps_zeros": self.keeps_zeros,
            "asked": clients.num_sent,
            "last_asked": clients.num_recipients,
            "held": clients.held,
            "outdated": sorted(clients.outdated),
            "home_bytes": self.home_bytes,
            "refusals": clients.refusals,
            "state": self.state,
            "initial": self.initial.checkpoint_state(),
            **self.planner.state_dict(),
        }

    def load_state_dict(self, plain: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned, unless ``exact`` has changed.

        If this release cannot read the stored deltas of an older one, they are dropped,
        and clients that would need them receive the uncompressed model.
        """
        if {*plain["exact"]} - {*IMPLIED_PATTERNS} != {*self.exact} - {
            *IMPLIED_PATTERNS
        }:
            return
        links = [Link(before, data.tobytes()) for before, data in plain["links"]]
        self.current = CurrentModel(plain["model"], plain["number"])
        self.current.rest = plain["step"].tobytes()
        if not _are_readable([self.current.rest, *(link.data for link in links)]):
            links, self.current.number = [], -1  # forces the next model to be encoded
        if plain["tensors"] is not None:
            reads = plain.get("reads", protocol_versions.FIRST)
            self.chain = ReferenceChain.copying(plain["tensors"], reads, links)
            self.chain.constant, self.chain.form = plain["constant"], plain["form"]
            self.chain.untracked = frozenset(plain["untracked"])
        self.clients = ClientReferences(
            *(plain[key] for key in ("held", "refusals", "asked", "last_asked"))
        )
        self.clients.outdated = set(plain.get("outdated", ()))
        self.home_bytes = plain.get("home_bytes", 0)
        self.planner = DownlinkPlanner.from_state_dict(plain)
        self.initial = InitialModel(*plain["initial"])
        self.state, self.slopes = plain["state"], plain["shares"]
        self.keeps_zeros = plain.get("keeps_zeros", False)

    def plan_model(self, model: Model, digest: int) -> Reason | None:
        """Plan a model before it is sent; return why it bypasses the reference.

        ``digest`` is a hash of the model, which distinguishes it from the previous one.
        """
        current = self.current
        if digest == current.digest and current.plans:
            return current.bypass
        # After a resume, the model may be the one that the checkpoint has encoded.
        if current.digest not in (0, digest):
            current = self.current = CurrentModel()
        current.digest, views = digest, model.views
        is_first = self.chain is None
        current.plans = self.planner.plan(
            views,
            self._patterns,
            is_untrained=is_first,
            takes_corrections=self.reads >= protocol_versions.CORRECTIONS,
        )
        updated = {n: x for n, x in views.items() if current.plans[n].base is not None}
        if self.planner.reads_values:
            self.lineage.add(updated)
        current.bypass = plan_message(
            MessageFacts(
                is_off=not any(x.size for x in updated.values()),
                follows_reference=self.lineage.is_followed,
            )
        )
        if current.bypass:
            current.number = -1
        return current.bypass

    def send_own(
        self, client: str, model: Model, shared: Collection[str], reason: Reason
    ) -> tuple[bytes, list[ArrayCost]]:
        """Encode a model that is not the shared one; see `OwnModels.encode`."""
        plans = self.planner.plan(model.views, self._patterns, is_untrained=False)
        self._own_lossy = {n: model.layout[n] for n in plans if plans[n].is_lossy}
        codec = self._create_codec(model, protocol_versions.NEWEST)
        return self.own.encode(client, model, shared, plans, codec, self.exact, reason)

    def list_lossy_arrays(self, model: Model) -> list[str]:
        """Return the arrays of the last model that clients received approximately."""
        plans = {} if self.current.bypass else self.current.plans
        lossy = {
            n: t for n, t in model.layout.items() if n in plans and plans[n].is_lossy
        }
        codec = ModelCodec(self.codec.at(max(self.number, 0) + 1))
        return codec.lossy_names(lossy or self._own_lossy)

    def send(
        self,
        model: Model,
        number: int,
        clients: Mapping[str, int],
        num_nodes: int,
        having: Mapping[str, Collection[int]] = MappingProxyType({}),
        *,
        is_lossless: bool = False,
    ) -> list[ModelMessage]:
        """Encode a model that `plan_model` has accepted; return one message each.

        Parameters
        ----------
        model : Model
            The global model.
        number : int
            Number of rounds that produced the model. Training and evaluation messages
            for the same model share all compressed data.
        clients : Mapping
            Protocol version of each client, by client key.
        num_nodes : int
            Total number of nodes, sampled or not.
        having : Mapping
            Fingerprints of each client's own initial arrays.
        is_lossless : bool
            Whether the model itself must become the reference.
        """
        if not clients:
            return []
        self._lower_protocol_version(min(clients.values()))
        arrays = _Arrays(model, self.exact)
        pays = self.clients.count_broadcast(len(clients), num_nodes)
        falls_back = is_lossless and not self.current.is_lossless
        if number != self.current.number or self.chain is None or falls_back:
            self.current.number, self.current.rest = number, b""
            self.current.messages.clear()
            self.current.is_lossless = is_lossless
            self.keeps_zeros = self.reads >= protocol_versions.CORRECTIONS
            if is_lossless:
                self._start_chain(arrays)
                plan = ArrayPlan(Mode.EXACT, Reason.FALLBACK)
                self.current.plans = dict.fromkeys(self.current.plans, plan)
            elif self._needs_new_layout(arrays) and not self._rearrange(arrays):
                self._encode_first_model(arrays, [having.get(c, ()) for c in clients])
            else:
                self._encode_delta(arrays, advances=pays)
        return [
            self._select_message(arrays, client, level, having.get(client, ()))
            for client, level in clients.items()
        ]

    def record_reply(self, client: str) -> None:
        """Record that a client holds what it was last sent."""
        self.own.record_reply(client)
        self.clients.record_reply(client)

    def record_rejection(self, client: str) -> bool:
        """Record a rejected message; return whether the whole model will help."""
        return self.own.record_rejection(client) | self.clients.record_rejection(client)

    def withdraw_message(self, client: str) -> None:
        """Record that a client's next reply says nothing about what it holds."""
        self.own.withdraw_message(client)
        self.clients.withdraw_message(client)

    def _lower_protocol_version(self, reads: int) -> None:
        """Lower the protocol version if needed, and drop deltas in newer formats."""
        if reads < self.reads and (
            reads < protocol_versions.CORRECTIONS <= self.reads
            or reads < protocol_versions.TIED
            or any(downgrade_downlink_spec(t, reads) != t for t in self.codec.texts)
        ):
            self.current.number = -1  # forces the model to be encoded again
            if self.chain is not None:
                self.chain = replace(self.chain, links=[], reads=reads)
            if self._standalone:  # an approximate reference relies on corrections
                self.clients.record_advance(known=())
        self.reads = min(reads, self.reads)

    def _list_resizable(self, model: Model) -> dict[str, TensorLayout]:
        """Return the layouts of the byte strings, whose size may change freely."""
        if self.reads < protocol_versions.PLANS:
            return {}
        layout = model.layout.items()
        return {n: t for n, t in layout if t.dtype == torch.uint8 and len(t.shape) == 1}

    def _describe_form(self, model: Model) -> int:
        """Return a hash of what all models of a chain have in common."""
        resizable = self._list_resizable(model)
        form = [(n, n in resizable or str(t)) for n, t in model.layout.items()]
        return zlib.crc32(repr(form).encode())

    def _needs_new_layout(self, arrays: _Arrays) -> bool:
        if self.chain is None or self.lineage.is_new:
            return True
        lossy = [(name, arrays.model.layout[name]) for name in arrays.lossy]
        # Older checkpoints know only the layout of the compressed arrays.
        has_form = self.chain.form in (None, self._describe_form(arrays.model))
        return not has_form or lossy != [*layout_of(self.chain.tensors).items()]

    def _start_chain(
        self, arrays: _Arrays, chain: ReferenceChain | None = None
    ) -> None:
        """Switch to a new reference that no client holds; by default, to the model."""
        self._first_reason = Reason.NEW_LAYOUT if self.chain else Reason.INITIAL
        self.chain = chain or ReferenceChain.copying(arrays.lossy_tensors, self.reads)
        self.chain.constant = fingerprints(arrays.exact_tensors)
        self.chain.form = self._describe_form(arrays.model)
        self.initial, self.lineage.is_new, self.home_bytes = InitialModel(), False, 0
        self.clients.record_new_chain()

    def _rearrange(self, arrays: _Arrays) -> bool:
        """Give the reference a model's layout; return False if none of it is useful."""
        chain = self.chain
        if chain is None or self.reads < protocol_versions.CORRECTIONS:
            return False
        untracked, target = _select_untracked(arrays, self.current.plans)
        sources = find_predictors(NumpyViews(chain.tensors), NumpyViews(target))
        home_bytes = self.home_bytes or chain.num_bytes
        if not sources or num_bytes(layout_of(target)) > _MAX_GROWTH * home_bytes:
            return False
        chain.rearrange(target, sources, self._create_codec(arrays.model))
        chain.untracked = untracked.difference(sources)
        chain.constant = fingerprints(arrays.exact_tensors)
        self.initial, self.lineage.is_new = InitialModel(), False
        self.home_bytes = home_bytes
        self.clients.record_advance({chain.end, *(k.before for k in chain.links)})
        self.clients.record_new_layout()
        return True

    def _create_codec(self, model: Model, reads: int = 0) -> ModelCodec:
        reads = reads or self.reads
        prefixes = [record.prefix for record in model.records if record.prefix]
        text = self.codec.at(max(self.current.number, 0) + 1)
        codec = ModelCodec(
            downgrade_downlink_spec(text, reads), reads=reads, apart=prefixes
        )
        return codec.with_error_limit(self.max_nmse)

    def _encode_first_model(
        self, arrays: _Arrays, own: Sequence[Collection[int]]
    ) -> None:
        """Start a chain, given the fingerprints of each client's own initial arrays."""
        model = arrays.lossy_tensors
        initial, codec = InitialModel.of(model, own), self._create_codec(arrays.model)
        is_known = codec.is_lossless or initial.is_held_by_clients(model, own)
        # Older clients get only the first reference approximately. Otherwise its error
        # would recur when the server alternates between different layouts.
        is_allowed = self.chain is None or self.reads >= protocol_versions.CORRECTIONS
        if (
            is_allowed
            and not is_known
            and num_bytes(layout_of(model)) >= MIN_MODEL_BYTES
        ):
            untracked, tracked = _select_untracked(arrays, self.current.plans)
            chain = ReferenceChain.approximating(tracked, codec)
            chain.untracked = untracked
            self.current.rest = _encode_untracked(model, chain, arrays.lossy)
        else:
            chain = ReferenceChain.copying(model, self.reads)
            initial.reference = chain.end
        self._start_chain(arrays, chain)
        self.initial = initial

    def _encode_delta(self, arrays: _Arrays, *, advances: bool) -> None:
        """Compress the delta to a new model, and advance the reference if it pays."""
        chain, current, views = self.chain, self.current, arrays.model.views
        assert chain is not None
        same = chain.constant.items() & fingerprints(arrays.exact_tensors).items()
        chain.constant, chain.form = dict(same), self._describe_form(arrays.model)

        def select_target(plans: Plans) -> Tensors:
            untracked, tracked = _select_untracked(arrays, plans)
            moves = advances or untracked != chain.untracked
            return tracked if moves else arrays.lossy_tensors

        def plan_again(plans: Plans, decoded: Arrays) -> Plans:
            if not self.planner.reads_values:
                return plans
            return review_plans(plans, decoded, views, self._patterns)

        delta = Delta(
            chain.tensors,
            arrays.lossy,
            select_target,
            current.plans,
            plan_again,
            self.state,
            stream(self.seed, "downlink", current.number),
            lossless=chain.untracked,  # an array that is tracked again enters exactly
            limits_error=self.planner.reads_values,
        )
        data = delta.compress(self._create_codec(arrays.model))
        if delta.plans != current.plans:
            current.plans = dict(delta.plans)
            self.planner.remember(current.plans, views)
        if data is None or len(data) >= chain.num_bytes:
            self._encode_first_model(arrays, [()])
            return
        self.state, (untracked, _) = delta.state, _select_untracked(arrays, delta.plans)
        if not advances and untracked == chain.untracked:
            current.rest = data
            return
        chain.advance(data, delta.result)
        chain.untracked = untracked
        current.rest = _encode_untracked(arrays.lossy_tensors, chain, arrays.lossy)
        self.clients.record_advance({chain.end, *(k.before for k in chain.links)})

    def _select_message(
        self, arrays: _Arrays, client: str, level: int, own: Collection[int]
    ) -> ModelMessage:
        """Return the message that leads from a client's reference to the model."""
        assert self.chain is not None
        route = self._find_route(arrays.model, client, level, own)
        key = -1 if route.links is None else len(route.links), *route[1:]
        if key not in self.current.messages:
            self.current.messages[key] = self._build_message(arrays, route)
        is_whole = route.links is None
        self.clients.record_message(client, self.chain.end, is_whole=is_whole)
        return self.current.messages[key]

    def _find_route(
        self, model: Model, client: str, level: int, own: Collection[int]
    ) -> _Route:
        chain, refusals = self.chain, self.clients.refusals
        assert chain is not None
        route = _Route(None, reads_manifests=level >= protocol_versions.MANIFESTS)
        held = self.clients.held.get(client, 0)
        can_follow = held or level >= protocol_versions.ZERO_MODEL
        if not can_follow or refusals.get(client, 0) >= MAX_REFUSALS:
            return route
        missing = None
        if not held and client not in refusals:
            missing = self.initial.missing_arrays(client, own, chain)
        links = chain.links_since(held if missing is None else self.initial.reference)
        if client not in self.clients.lost and self._is_too_far(links, missing or ()):
            link = self._encode_reference(model)
            return route._replace(links=(link,), is_approximate=True)
        if missing is not None:
            known = tuple(self.initial.identify_held(own).items())
            return route._replace(links=links, missing=missing, known=known)
        continues = bool(held) and client in self.clients.outdated
        return route._replace(links=links, continues=continues)

    def _is_too_far(
        self, links: Sequence[Link] | None, missing: Collection[str]
    ) -> bool:
        """Return whether a client should rather get the reference on its own."""
        chain = self.chain
        assert chain is not None
        if (
            self.reads < protocol_versions.CORRECTIONS
            or chain.num_bytes < MIN_MODEL_BYTES
            or self.current.is_lossless
        ):
            return False
        if links is None:
            return True
        sizes = [len(link.source) for link in links]
        if missing:
            sizes.append(num_bytes(layout_of(select(chain.tensors, missing))))
        # With precise rules, all messages are larger, and one link shows by how much.
        alone = max(START_RATIO * chain.num_bytes, *sizes[: len(links)][:1], 0)
        return sum(sizes) > _MAX_CATCH_UP * alone and (len(links) > 2 or bool(missing))

    def _encode_reference(self, model: Model) -> Link:
        """Return a link from zero that approximates the present reference."""
        chain = self.chain
        assert chain is not None
        if self._standalone is None or self._standalone[0] != chain.end:
            codec = self._create_codec(model)
            data, _ = encode_standalone(chain.tensors, codec, keeps_variances=True)
            self._standalone = chain.end, chain.store_link(ZERO_MODEL, data)
        return self._standalone[1]

    def _build_message(self, arrays: _Arrays, route: _Route) -> ModelMessage:
        """Build the message for all clients with the same route."""
        chain, model, links = self.chain, arrays.model, route.links
        assert chain is not None
        manifest = Manifest(model.records if len(model.records) > 1 else ())
        size = self.home_bytes or chain.num_bytes
        sent = Broadcast(chain.end, size, rest=self.current.rest, manifest=manifest)
        if links is None:
            sent = replace(sent, is_uncompressed=True)
            whole = merge(chain.tensors, arrays.exact_tensors)
        else:
            from_zero = bool(links) and links[0].before == ZERO_MODEL
            begins = route.missing is not None or route.continues or from_zero
            omits = route.reads_manifests and not begins
            same = frozenset(chain.constant if omits else ())
            moved = {n: x for n, x in arrays.exact_tensors.items() if n not in same}
            data, bits = encode_exact(moved, self.reads)
            resizable = self._list_resizable(model)
            manifest = replace(
                manifest,
                new=model.layout if begins else {},
                unchanged=same,
                bits=bits,
                complex=model.list_complex() if begins else frozenset(),
                renamed=dict(route.known),
                resized={name: t for name, t in resizable.items() if name in moved},
            )
            sent = replace(sent, links=links, exact=data, manifest=manifest)
            sent = replace(
                sent, is_approximate=route.is_approximate, continues=route.continues
            )
            names = route.missing
            if names is None:
                names = frozenset(list_infinite(chain.tensors) if begins else ())
            whole = select(chain.tensors, filter(names.__contains__, chain.tensors))
        arguments = model, arrays.lossy, self.current.plans, self._first_reason
        return ModelMessage(sent.pack(), whole, list_costs(sent, whole, *arguments))


def _select_untracked(arrays: _Arrays, plans: Plans) -> tuple[frozenset[str], Tensors]:
    """Return the lossless arrays, and the model as the reference should track it.

    Lossless arrays are zero in the reference, so that a delta restores all bits.
    """
    model = arrays.lossy_tensors
    names = frozenset(
        n for n in model if plans[n].mode is Mode.LOSSLESS and all_finite(model[n])
    )
    if not names:
        return names, model
    return names, merge(model, provide_zeros(layout_of(select(model, names))))


def _encode_untracked(model: Tensors, chain: ReferenceChain, lossy: Layout) -> bytes:
    """Encode a lossless delta for the arrays that the reference does not track."""
    if not chain.untracked:
        return b""
    own = {name: lossy[name] for name in chain.untracked}
    change = merge(provide_zeros(lossy), difference(model, chain.tensors, own))
    return _EXACT.encode(change, {}, Rng(0))[0]


def _are_readable(payloads: Sequence[bytes]) -> bool:
    """Whether this release can read all non-empty payloads."""
    try:
        for data in filter(None, payloads):
            if delta := split_link(data)[1]:
                open_sealed(split_delta(delta)[1])
    except WireError:
        return False
    return True


def _array(data: bytes) -> np.ndarray[Any, np.dtype[np.uint8]]:
    return np.frombuffer(data, np.uint8)
