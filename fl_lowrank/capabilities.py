"""What the other end of a connection can decode."""

from __future__ import annotations

from dataclasses import dataclass

from .protocol_versions import FIRST, NEWEST


@dataclass(frozen=True)
class Capabilities:
    """The formats that a peer supports, and the arrays that it already has.

    A client reports its capabilities when it registers. A server states its protocol
    version in every request; see `Request.server`.

    Attributes
    ----------
    protocol_version : int
        See `fl_lowrank.protocol_versions`.
    coalesced : bool
        Whether a client accepts coalesced messages. It does not if a third-party mod
        runs before the mod of fl-lowrank.
    initial : frozenset of int
        Fingerprints of the initial arrays that a client has locally.
    is_offered : bool
        Whether these arrays come from ``get_parameters``. They then serve for one
        message only, and omit the small arrays.
    """

    protocol_version: int = FIRST
    coalesced: bool = False
    initial: frozenset[int] = frozenset()
    is_offered: bool = False

    def without_offer(self) -> Capabilities:
        """Return the capabilities of a client that has been sent its first model."""
        if not self.is_offered:
            return self
        return Capabilities(self.protocol_version, self.coalesced)

    def supports(self, feature: int) -> bool:
        """Return whether the peer has a feature that `protocol_versions` names."""
        return self.protocol_version >= feature


#: A peer of this release.
CURRENT_PEER = Capabilities(NEWEST)
