"""Replaces a compressed model's message if it exceeds its client's download limit."""

import math
from copy import deepcopy
from dataclasses import dataclass
from typing import NamedTuple

from fl_lowrank.downlink.client_record import ClientRecord
from fl_lowrank.downlink.delivery import Encoding, Sender
from fl_lowrank.downlink.delta import NotFiniteError
from fl_lowrank.downlink.limited import Cutter, measure_lag
from fl_lowrank.downlink.message import LINK_BYTES
from fl_lowrank.downlink.routes import Route, record_route
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.downlink.store import ZEROS, Reference
from fl_lowrank.limits import MIN_BUDGET, fit_budget
from fl_lowrank.plan.causes import Cause
from fl_lowrank.types import Tensors

from .allowance import MAX_LAG, Allowance
from .first_arrays import FirstArrays
from .packing import ModelMessage, build_message

#: An evaluation needs a delta of this share of the limit. The last round's model is
#: close by its norm, but its accuracy on a client's classes differs by up to 4 points.
_MIN_EVALUATION_SHARE = 0.2
#: The training after an evaluation needs no delta if that had this share of the limit.
_AMPLE_SHARE = 0.5


class _Candidate(NamedTuple):
    """A message, and the client's record as it would be after it."""

    encoding: Encoding
    record: ClientRecord
    message: ModelMessage


@dataclass
class LimitedRoute:
    """Finds the message of one limited client, after its usual one was built.

    Attributes
    ----------
    server, sender, client
        The downlink, the encoder of the model, and the client's key.
    before : ClientRecord
        A copy of the client's record from before the usual message.
    allowance : Allowance
        Its results say whether the message may be sent.
    trains : bool
        Whether the client is to train, and not to evaluate.
    first_arrays : FirstArrays, optional
        See `Batch`.
    """

    server: Downlink
    sender: Sender
    client: str
    before: ClientRecord
    allowance: Allowance
    trains: bool
    first_arrays: FirstArrays | None = None

    def fit_message(self, route: Route, message: ModelMessage) -> ModelMessage:
        """Return the usual message or a smaller one, and record what is sent."""
        allowance, sender = self.allowance, self.sender
        chosen = _Candidate(route.encoding, self.server.clients[self.client], message)
        base = self._find_base()
        if base is not None and self._holds_model(base, route):
            smaller = self._build(route.encoding, omits_exact=True)
            chosen = min(chosen, smaller, key=lambda c: c.message.size)
        if chosen.message.size > allowance.room:
            cutter = None if base is None else Cutter.start_from(sender, base)
            if cutter is None and self._has_server_cause():
                allowance.renew_model()
            elif cutter is None or sender.cause is Cause.CLIENTS_FAILED:
                allowance.is_exempt = True
            elif allowance.may_cut:
                chosen = self._cut_message(cutter, chosen)
            else:
                allowance.needed = chosen.message.size

        reference = chosen.encoding.reference
        if allowance.is_exempt or allowance.has_server_cause:
            allowance.fixed = sender.target.bound_overhead() + LINK_BYTES
            allowance.usual = self._estimate_usual_size()
        elif reference is not base and not (reference.is_cut or allowance.fixed):
            allowance.usual = chosen.message.size
        is_usable = not (self.trains or allowance.needed or chosen.encoding.rest)
        if reference.is_cut and reference.arrays and is_usable and not allowance.lag:
            allowance.lag = self._measure_lag(sender.store.read(reference))
        if allowance.needed or allowance.is_lagging:  # nothing is sent
            self.server.clients[self.client] = self.before
            self.server.withdraw_message(self.client)
            return message
        if reference.exact_digest != sender.target.exact_digest:
            # The client may get the reference's delta only now, with other arrays.
            reference.exact_digest = 0
        if chosen.message is not message:
            self.server.clients[self.client] = chosen.record
            self.server.record_encoding(self.client, chosen.encoding, sender)
        return chosen.message

    def _has_server_cause(self) -> bool:
        """Return whether a whole model is needed although the client holds its own.

        The app has then restarted the training, or the server has dropped the client's
        reference, as after an eviction or on a full disk.
        """
        record = self.before
        has_failed = record.pause > 0 or record.backoff.pause > 0
        if has_failed or self.sender.cause is Cause.CLIENTS_FAILED:
            return False
        return self.allowance.holds_model

    def _find_base(self) -> Reference | None:
        """Return the client's reference; None if either side has none to build on."""
        record = self.before
        if record.held == ZEROS or record.pause > 0 or record.backoff.pause > 0:
            return None
        base = self.sender.store.references.get(record.sent)
        return base if base is not None and base.arrays else None

    def _holds_model(self, base: Reference, route: Route) -> bool:
        """Return whether the client has confirmed a cut model with the exact arrays."""
        target = self.sender.target
        return (
            route.encoding.reference is base
            and route.start == base.id
            and not route.continues
            and base.exact_digest == target.exact_digest
        )

    def _build(self, encoding: Encoding, *, omits_exact: bool = False) -> _Candidate:
        record = deepcopy(self.before)
        route = record_route(self.sender, record, Route(encoding, record.held))
        if omits_exact:
            exact = self.sender.target.exact_fingerprints
            route = route._replace(unchanged=frozenset(exact))
        message = build_message(self.sender, route, self.first_arrays)
        return _Candidate(encoding, record, message)

    def _cut_message(self, cutter: Cutter, usual: _Candidate) -> _Candidate:
        """Return the unconfirmed deltas, and a new one in the room that they leave."""
        allowance, record = self.allowance, self.before
        store = self.sender.store
        if store.find_path(record.held, record.sent) is None:
            record.assume_held()
        bare = self._build(Encoding(cutter.base))
        if bare.message.size > allowance.room and self.trains and not allowance.spent:
            record.assume_held()  # or else no later message could ever fit
            bare = self._build(Encoding(cutter.base))

        overhead = bare.message.size + LINK_BYTES
        allowance.fixed, allowance.usual = overhead, self._estimate_usual_size()
        room = allowance.room - overhead
        is_too_little = room < _MIN_EVALUATION_SHARE * allowance.limit
        size, encoding = MIN_BUDGET, None
        try:
            room -= self._reserve_for_next(cutter, room)
            if self.trains or not (allowance.spent and is_too_little):
                size, encoding = self._encode_delta(cutter, room)
        except NotFiniteError:  # as after diverged training, which may pass
            allowance.lag = math.inf
            return usual
        if encoding is not None:
            return self._build(encoding)

        # Without a new delta, a client may only train on what it was sent before.
        exceeds_limit = overhead + size > allowance.room + allowance.spent
        if exceeds_limit and record.held == record.sent:
            allowance.needed = min(overhead + size, usual.message.size)
        elif (
            not (self.trains and cutter.base.arrays)
            or bare.message.size > allowance.room
        ):
            allowance.lag = math.inf
        return bare

    def _estimate_usual_size(self) -> int:
        """Return the size of this model's delta for a client that does not lag."""
        sender = self.sender
        references = sender.store.references
        results = (references.get(id_) for id_ in sender.delivery.created)
        sizes = [
            len(result.link.source)
            for result in results
            if result and result.link and not result.changes_layout
            if result.parent in references and not references[result.parent].is_cut
        ]
        shared = sender.codec.shared_compressor
        asked = shared.asked_bytes(sender.target.num_bytes) if shared else 0.0
        return min(sizes, default=round(asked))

    def _reserve_for_next(self, cutter: Cutter, room: int) -> int:
        """Return the bytes that a delta leaves for the round's next message.

        Ideally an evaluation carries the delta, and the next training reuses its model.
        Training gives way to that once the client is close enough to evaluate.
        """
        allowance, target = self.allowance, self.sender.target
        if allowance.spent:
            return 0
        if not self.trains:  # an asynchronous loop trains in the same round
            size = allowance.envelope + target.bound_overhead(with_exact=False)
        elif allowance.expects_evaluation and self._measure_lag(cutter.held) <= MAX_LAG:
            size = math.ceil(_AMPLE_SHARE * allowance.limit)
        else:
            size = 0
        return size if room - size >= 2 * MIN_BUDGET else 0

    def _encode_delta(self, cutter: Cutter, room: int) -> tuple[int, Encoding | None]:
        """Return the size of a delta, and its stored result if it fits."""
        sender, allowance = self.sender, self.allowance
        target, base = sender.target, cutter.base
        if room < MIN_BUDGET and allowance.spent:
            return MIN_BUDGET, None

        # Clients with the same reference and limit share the result.
        key = "cut", base.id, room, target.exact_digest
        known = sender.delivery.encodings.get(key)
        if known is not None and known.reference.link is not None:
            return len(known.reference.link.source), known
        size, (delta, data) = fit_budget(cutter.encode, room, room)
        if size > room:
            return size, None
        encoding = sender.delivery.encodings[key] = cutter.store_result(delta, data)
        reference = encoding.reference
        if reference.fingerprint != base.fingerprint:  # the client stores the message
            reference.exact_digest = target.exact_digest
        if allowance.spent > _AMPLE_SHARE * allowance.limit:
            reference.digest = ""
        return size, encoding

    def _measure_lag(self, held: Tensors) -> float:
        return measure_lag(self.sender.target, held, self.server.activity.first)
