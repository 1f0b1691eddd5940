"""The capabilities that a client reports when it registers."""

from __future__ import annotations

from dataclasses import dataclass

from fl_lowrank.wire import protocol_versions


@dataclass(frozen=True)
class ClientCapabilities:
    """The message formats that one client supports, and the arrays that it already has.

    Attributes
    ----------
    protocol_version : int
        Protocol version, see `fl_lowrank.wire.protocol_versions`.
    coalesced : bool
        Whether the client accepts coalesced messages. It does not if a third-party mod
        runs before the mod of fl-lowrank.
    initial : frozenset of int
        Fingerprints of the initial arrays that the client has locally.
    """

    protocol_version: int = protocol_versions.FIRST
    coalesced: bool = False
    initial: frozenset[int] = frozenset()
