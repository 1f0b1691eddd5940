"""Clients cache the uncompressed model that they evaluate, and train on it next.

Without the cache a client would download the same model twice. With the cache, the
second message takes 51 bytes plus the lossless arrays. A `Downlink` without compression
would have the same effect, but would copy and read each model even if no client caches
it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cache

from flwr.app import ArrayRecord

from fl_lowrank.capabilities import Capabilities
from fl_lowrank.downlink.client_record import StateBackoff
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.precision import Observations
from fl_lowrank.downlink.reference_model import fingerprint
from fl_lowrank.downlink.target import Target
from fl_lowrank.flower.arrays import Model, wrap_bytes_in_record
from fl_lowrank.model.exact_arrays import encode_exact
from fl_lowrank.protocol_versions import FIRST
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.payloads import num_bytes
from fl_lowrank.wire.refusals import Refusal

from .plain_downlink import Batch, Costs, PlainDownlink, list_plain_costs, replace_model

#: Writing a model to disk takes at most 10% of the time of downloading it. Caching thus
#: pays off if 10% of the evaluating clients train next, that is, at 10% participation.
MIN_PARTICIPATION = 0.1


@dataclass
class CachedDownlink(PlainDownlink):
    """Tracks which model each client has cached, and avoids sending it again.

    Attributes
    ----------
    exact : tuple of str
        Name patterns of the arrays that are sent losslessly.
    held : dict
        Fingerprint and form of each client's cached model, by client key.
    fraction : float
        Fraction of all nodes that were sampled for training in the last round.
    """

    exact: tuple[str, ...]
    held: dict[str, object] = field(default_factory=dict)
    fraction: float = 0.0
    _unanswered: dict[str, object] = field(default_factory=dict)
    _backoffs: dict[str, StateBackoff] = field(default_factory=dict)

    def configure(self, exact: tuple[str, ...], observed: Observations) -> None:
        """See `PlainDownlink`."""
        self.exact = exact

    def send(self, batch: Batch, completed_rounds: int) -> Costs:
        """Ask evaluating clients to cache their model, and omit it if it is cached."""
        self._unanswered = {}
        if batch.trains:
            self.fraction = len(batch.pending) / max(batch.num_nodes, 1)
        should_cache = not batch.trains and self.fraction >= MIN_PARTICIPATION
        build_records = cache(self._build_records)
        costs = list_plain_costs(batch)
        for client, pending in batch.pending.items():
            if len(pending.sent.records) != 1:
                continue
            if (backoff := self._backoffs.get(client)) and backoff.pause > 0:
                backoff.record_message()
                continue
            if not should_cache and client not in self.held:
                continue  # without reading the model for its fingerprint
            key, full, short = build_records(pending.sent)
            if self.held.get(client) == key:
                replace_model(batch.messages[client], short)
                self._unanswered[client] = key
                costs[client] = [cost._replace(size_bytes=0) for cost in costs[client]]
            elif should_cache:
                replace_model(batch.messages[client], full)
                self._unanswered[client] = key
        return costs

    def record_reply(self, client: str) -> None:
        """Record that a client has replied, and so has cached the model it was sent."""
        if client in self._unanswered:
            if self.held.get(client) == self._unanswered[client]:  # it used its cache
                self._backoffs.pop(client, None)
            self.held[client] = self._unanswered.pop(client)

    def record_refusal(self, client: str, refusal: Refusal) -> bool:
        """Record that a client rejected its message; return whether it had a cache.

        The client's next message contains the full model.
        """
        self._unanswered.pop(client, None)
        if self.held.pop(client, None) is None:
            return False
        self._backoffs.setdefault(client, StateBackoff()).record_miss()
        return True

    def forget_clients(self, clients: Iterable[str]) -> None:
        """See `PlainDownlink`."""
        for client in clients:
            self.held.pop(client, None)
            self._backoffs.pop(client, None)
            self._unanswered.pop(client, None)

    def _build_records(self, model: Model) -> tuple[object, ArrayRecord, ArrayRecord]:
        """Return a model's entry in `held`, its full record and its short record."""
        target = Target(model, self.exact, Capabilities(FIRST))
        data, bits = encode_exact(target.exact_tensors)
        sent = Broadcast(fingerprint(target.tensors), num_bytes(model.layout))
        header = wrap_bytes_in_record(replace(sent, is_uncompressed=True).pack())
        full = ArrayRecord({**model.arrays, **header})
        short = replace(sent, exact=data, manifest=Manifest(bits=bits))
        return (sent.reference, target.form), full, wrap_bytes_in_record(short.pack())
