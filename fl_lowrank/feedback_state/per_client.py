"""Mode ``per-node``: the server keeps a copy of each client's state on disk."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from logging import WARNING

import torch
from torch import Tensor

from ..errors import ProtocolError, log
from ..model.lazy import TensorStore, from_sources
from ..types import Tensors
from ..wire.requests import Request
from .server import (
    REQUEST_TEMPLATE,
    AggregatedFeedbackState,
    AppliedUpdate,
    StagedUpdate,
    paired_slices,
)
from .vector_files import TemporaryVectors, VectorFiles


@dataclass
class PerClientFeedbackState(AggregatedFeedbackState):
    """Server state that holds each client's vectors in addition to their sum.

    A client that loses its state or is evicted is subtracted from the sum exactly, so
    other clients are unaffected. The mean is taken over the responding clients. A
    strategy that needs individual updates gets the estimate for each client.

    Attributes
    ----------
    files : VectorFiles or TemporaryVectors
        The clients' vectors.
    """

    files: VectorFiles | TemporaryVectors = field(kw_only=True)
    _lost: set[str] = field(default_factory=set)
    _before: dict[str, Tensor] = field(default_factory=dict)
    _change: dict[str, Tensor] = field(default_factory=dict)
    _gone: dict[str, Tensor] = field(default_factory=dict)

    def compute_factor(self, update: StagedUpdate) -> float:
        """Replace the client's lasting weight with its examples in this round."""
        return update.num_examples / update.weight

    @property
    def divisor(self) -> float:
        """The number of examples of the staged updates."""
        return sum(update.num_examples for update in self.staged)

    def record_num_examples(self, examples: Mapping[str, float]) -> None:
        """Record the clients' numbers of examples; this mode never needs a reset."""
        self.examples.record(examples)

    def reset_if_files_missing(self) -> None:
        """Reset all clients if any vectors are missing, as with an old checkpoint."""
        gone = [c for c, m in self._applied().items() if not self.files.has(c, m)]
        if gone:
            text = (
                "Compressed: the server's copies of the state of %s clients are "
                "missing, so the error-feedback state of all clients is reset; keep "
                "memory_dir together with its checkpoint"
            )
            log(WARNING, text, len(gone))
            self.reset()

    def open_request(
        self, client: str, template: Request = REQUEST_TEMPLATE, round_: int = 0
    ) -> Request:
        """Open a request; only its reply shows whether the client's state is lost."""
        self._lost.discard(client)
        return super().open_request(client, template, round_)

    def _handle_state_mismatch(self, client: str, base: int, applied: int) -> None:
        """Let a client with an empty state rejoin; reject any other mismatch."""
        if base == 0:
            self._lost.add(client)
        else:
            super()._handle_state_mismatch(client, base, applied)

    def _get_sums(self) -> Mapping[str, Tensor]:
        """Include the sums of this round, which grow as each update arrives."""
        return self.total | self._change

    def update_client_copy(
        self, update: StagedUpdate, sent: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        """Apply a client's message to the copy of its state, as the client does.

        The result is bit for bit the client's own.

        Parameters
        ----------
        update : StagedUpdate
            The client, and the ID and weights of its update.
        sent : Mapping
            Decoded tensors of its message.

        Returns
        -------
        dict
            The estimate of the client's update, in float64 and weighted units.

        Raises
        ------
        ProtocolError
            If the stored vectors are corrupted; all clients are reset after this round.
        """
        client = update.client
        old: dict[str, Tensor] = {}
        applied = self.clients.get(client, AppliedUpdate()).applied
        if applied:
            try:
                old = self.files.read(client, applied)
            except ProtocolError:
                self._reset = True
                raise
        joins = not applied or client in self._lost
        known = {} if joins else old  # omits arrays that were always sent exactly
        before = {k: known.get(k, torch.zeros_like(v)) for k, v in sent.items()}
        moved = {k: v for k, v in old.items() if k not in sent and not joins}
        moved |= self.feedback.moved(before, sent)
        self.files.write(client, update.update_id, moved)
        factor = self.compute_factor(update)
        _add(self._before, before, factor)
        arrived = self._arrived = dict(self._arrived)
        _add(arrived, sent, factor)
        _add(self._change, moved)
        _add(self._change, old, -1.0)
        if joins:
            _add(self._gone, old)
        return {k: before[k].to(torch.float64) + v for k, v in sent.items()}

    def keep_client_copy(self, client: str, applied: int) -> Tensors | None:
        """Return a client's vectors in a temporary file; None if there are none."""
        if not self.files.has(client, applied):
            return None
        try:
            vectors = self.files.read(client, applied)
        except ProtocolError:
            return None
        store = TensorStore({}, to_disk=True)
        return from_sources({name: store.add(x) for name, x in vectors.items()})

    def estimate_mean_update(self, name: str) -> Iterator[Tensor]:
        """Yield the mean update of one tensor over the responding clients."""
        if self.feedback.over_members:
            yield from super().estimate_mean_update(name)
            return
        weight = self.divisor
        before, arrived = ({name: t[name]} for t in (self._before, self._arrived))
        for old, new in paired_slices(before, arrived):
            yield self.feedback.estimate(old, new, weight, weight)[name]

    def _total_of(self, name: str) -> dict[str, Tensor]:
        """Return the sum without the vectors of clients that lost their state."""
        summed = super()._total_of(name)
        return {
            k: v - self._gone[k] if k in self._gone else v for k, v in summed.items()
        }

    def _add_shares(self) -> None:
        _add(self.total, self._change)

    def apply_updates(self, staged: Iterable[StagedUpdate], round_: int) -> None:
        """Apply all tracked updates."""
        super().apply_updates(staged, round_)
        self._clear_tracked()
        self.remove_stale_files()

    def _end_round(self) -> None:
        self._clear_tracked()
        super()._end_round()

    def _clear_tracked(self) -> None:
        """Clear the sums of the tracked updates."""
        self._lost.clear()
        self._before, self._arrived, self._change, self._gone = {}, {}, {}, {}

    def evict(self, clients: Iterable[str]) -> None:
        """Subtract clients' vectors from the sum; the clients then start from zero."""
        for client in clients:
            member = self.clients.pop(client, None)
            if member is not None and member.applied:
                try:
                    _add(self.total, self.files.read(client, member.applied), -1.0)
                except ProtocolError:
                    self.reset()
                    return

    def remove_stale_files(self) -> None:
        """Remove files of vectors that no checkpoint needs any more."""
        self.files.keep_only(self._applied())

    def _applied(self) -> dict[str, int]:
        return {c: m.applied for c, m in self.clients.items() if m.applied}


def _add(
    total: dict[str, Tensor], values: Mapping[str, Tensor], weight: float = 1.0
) -> None:
    """Add ``weight * values`` to a float64 sum, in place."""
    for name, value in values.items():
        if name not in total:
            total[name] = torch.zeros(value.shape, dtype=torch.float64)
        total[name].add_(value, alpha=weight)
