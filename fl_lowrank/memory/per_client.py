"""Mode ``per-node``: the server also keeps every client's shared vectors, on disk."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from logging import WARNING

import torch
from torch import Tensor

from ..errors import ProtocolError, log
from ..wire.requests import Request
from .server import UNADDRESSED, AppliedTurn, Memories, Staged, slices
from .vector_files import VectorFiles


@dataclass
class PerClientMemories(Memories):
    """Memories that know the vectors of each client, not only their sum.

    A lost memory or an evicted client is subtracted from the sum exactly, and costs
    nobody else. The mean is over the clients that answer. A strategy that looks at
    single replies gets each client's own estimate.

    Attributes
    ----------
    files : VectorFiles
        The clients' vectors.
    """

    files: VectorFiles = field(kw_only=True)
    _lost: set[str] = field(default_factory=set)
    _before: dict[str, Tensor] = field(default_factory=dict)
    _change: dict[str, Tensor] = field(default_factory=dict)
    _gone: dict[str, Tensor] = field(default_factory=dict)

    def check_memories(self) -> None:
        """Reset all memories if vectors are gone, as with an old checkpoint."""
        gone = [c for c, m in self._applied().items() if not self.files.has(c, m)]
        if gone:
            text = (
                "Compressed: the server's copies of the state of %s clients are "
                "missing, so the error-feedback state of all clients is reset"
            )
            log(WARNING, text, len(gone))
            self.reset()

    def open(self, client: str, asked: Request = UNADDRESSED) -> Request:
        """Address a request; its reply tells anew whether the memory is lost."""
        self._lost.discard(client)
        return super().open(client, asked)

    def _other_memory(self, client: str, base: int, applied: int) -> None:
        """Let a client with an empty memory join anew; refuse all others."""
        if base == 0:
            self._lost.add(client)
        else:
            super()._other_memory(client, base, applied)

    def track(
        self,
        client: str,
        turn: int,
        sent: Mapping[str, Tensor],
        per_weight: float = 1.0,
    ) -> dict[str, Tensor]:
        """Move a client's vectors by what it has sent, exactly as the client does.

        Parameters
        ----------
        client : str
            Key of the client.
        turn : int
            Id of the turn.
        sent : Mapping
            Decoded tensors of its message.
        per_weight : float
            The client's examples in this round, for each that its vectors count for.

        Returns
        -------
        dict
            The client's own estimate of its update, float64, in weighted units.

        Raises
        ------
        ProtocolError
            If the vectors are damaged; all memories are reset after this round.
        """
        old: dict[str, Tensor] = {}
        applied = self.clients.get(client, AppliedTurn()).applied
        if applied:
            try:
                old = self.files.read(client, applied)
            except ProtocolError:
                self._reset = True
                raise
        joins = not applied or client in self._lost
        known = {} if joins else old  # lacks arrays that travelled exactly so far
        before = {k: known.get(k, torch.zeros_like(v)) for k, v in sent.items()}
        moved = {k: v for k, v in old.items() if k not in sent and not joins}
        moved |= self.feedback.moved(before, sent)
        self.files.write(client, turn, moved)
        _add(self._before, before, per_weight)
        _add(self._arrived, sent, per_weight)
        _add(self._change, moved)
        _add(self._change, old, -1.0)
        if joins:
            _add(self._gone, old)
        return {k: before[k].to(torch.float64) + v for k, v in sent.items()}

    def learn(self, examples: Mapping[str, float]) -> None:
        """Learn how many examples clients had; no sum needs to be reset for it."""
        self.examples.learn(examples)

    def estimate(self, name: str) -> Iterator[Tensor]:
        """Give the mean update of one tensor over the clients that answered."""
        if self.feedback.over_members:
            yield from super().estimate(name)
            return
        weight = self.divisor
        before, arrived = ({name: t[name]} for t in (self._before, self._arrived))
        for old, new in slices(before, arrived):
            yield self.feedback.estimate(old, new, weight, weight)[name]

    def _total_of(self, name: str) -> dict[str, Tensor]:
        """Give the sum without the vectors of clients that have lost their memory."""
        summed = super()._total_of(name)
        return {
            k: v - self._gone[k] if k in self._gone else v for k, v in summed.items()
        }

    def _add_shares(self) -> None:
        _add(self.total, self._change)

    def apply(self, turns: Iterable[Staged], round_: int) -> None:
        """Apply all turns that were tracked."""
        super().apply(turns, round_)
        self._forget()
        self.settled()

    def _end_round(self) -> None:
        self._forget()
        super()._end_round()

    def _forget(self) -> None:
        """Forget what was tracked."""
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

    def settled(self) -> None:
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
