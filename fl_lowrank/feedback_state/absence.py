"""The tighter error target of a client that may never deliver its residual.

The server knows how long a client has been absent, and tightens the request itself.
Only the client knows whether it still has a residual. If it has none, it tightens the
request in the same way, to `Request.stateless_nmse`.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from ..defaults import MAX_ABSENCE
from ..model.codec import ModelCodec
from ..wire.requests import Request


@dataclass
class AbsenceCounts:
    """Counts the training requests of recent rounds, by their clients' absence.

    If clients are sampled at random, one short absence says nothing about a client's
    next one. The absences of the whole fleet do.

    Attributes
    ----------
    by_round : dict
        The requests to long-absent clients, minus those to the other clients.
    """

    by_round: dict[int, int] = field(default_factory=dict)

    def record_request(self, round_: int, *, is_absent: bool) -> None:
        """Count a request, and forget the rounds that no longer matter."""
        if round_ not in self.by_round:
            recent = self.by_round.items()
            self.by_round = {r: n for r, n in recent if abs(r - round_) <= MAX_ABSENCE}
            self.by_round[round_] = 0
        self.by_round[round_] += 1 if is_absent else -1

    def are_common(self, round_: int) -> bool:
        """Return whether most requests just before a round followed a long absence."""
        rounds = range(round_ - MAX_ABSENCE, round_)
        return sum(self.by_round.get(r, 0) for r in rounds) > 0


def tighten_request(request: Request, nmse: float) -> Request:
    """Return a request with an error target of at most ``nmse``, and no bit limit.

    The shared step belongs to the relaxed target, so the client searches for its own.
    Rules with another compressor were written by the user, and stay as they are.
    """
    codec = ModelCodec(request.codec)
    shared = codec.shared_compressor
    tight = codec.with_error_limit(nmse).shared_compressor
    return replace(
        request,
        codec=str(
            codec.with_compressors(lambda c: tight if tight and c == shared else c)
        ),
        default_nmse=min(request.default_nmse, nmse),
        relative_step=0.0,
        size_factor=0.0,
        max_bits=0.0,
        follows_absence=True,
    )
