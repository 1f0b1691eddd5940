"""What the server knows about one node, and the registration that the node sends."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from fl_lowrank.capabilities import Capabilities
from fl_lowrank.compat.clients import read_versions
from fl_lowrank.downlink.proof import PROOF_BYTES, Proof
from fl_lowrank.wire.requests import CONTENTS_KEY, INITIAL_KEY, OFFERED_KEY, PROOF_KEY

_MAX_KEY = 128  # characters
_MAX_ARRAYS = 1 << 16  # in a model


class Registration(NamedTuple):
    """A node's client key, release of fl-lowrank, capabilities and proof, if any."""

    key: str
    release: str
    capabilities: Capabilities
    proof: bytes = b""


@dataclass
class NodeRecord:
    """A node, from its first registration request on.

    Attributes
    ----------
    key : str, optional
        The client key; None unless the node is registered.
    capabilities : Capabilities
        What the node has last reported.
    proof : Proof
        Shows which reference the node held when it registered.
    has_model : bool
        Whether a legacy node has been sent a model, which may have replaced its own.
    asked_at, tries
        The time of the last registration request, if any, and the number of requests.
    request_ids : set of str
        The message IDs of the unanswered registration requests.
    claim, claimed_at
        A registration whose key a connected node still holds, and its time of arrival.
    error : str, optional
        What the node has sent in place of a registration.
    started_at : str, optional
        When a deployed node has started; None while the SuperLink does not list it.
    saved_key : str, optional
        The key in a checkpoint, which is valid unless the node has restarted since.
    """

    key: str | None = None
    capabilities: Capabilities = field(default_factory=Capabilities)
    proof: Proof = field(default_factory=Proof)
    has_model: bool = False
    asked_at: float | None = None
    tries: int = 0
    request_ids: set[str] = field(default_factory=set)
    claim: Registration | None = None
    claimed_at: float = 0.0
    error: str | None = None
    started_at: str | None = None
    saved_key: str | None = None

    @property
    def is_pending(self) -> bool:
        """Whether the registration waits for the node's answer, or for its key."""
        return self.key is None and (bool(self.request_ids) or self.claim is not None)

    def was_asked_after(self, moment: float) -> bool:
        """Return whether the last registration request is newer than a time."""
        return self.asked_at is not None and self.asked_at > moment

    def record_start(self, started_at: str | None) -> None:
        """Record the start time that the SuperLink lists for the node."""
        if started_at != self.started_at:  # a restarted node has lost its messages
            self.request_ids.clear()
        elif self.saved_key is not None:
            self.key = self.saved_key
        self.saved_key = None
        self.started_at = started_at

    def register(self, key: str, registration: Registration) -> None:
        """Store a registration under the key that the server has assigned."""
        self.key = key
        self.error = None
        self.capabilities = registration.capabilities
        self.proof = self.proof._replace(answer=registration.proof)

    def restart_registration(self) -> None:
        """Unregister the node, and make it due for a request at once."""
        self.key = None
        self.asked_at = None
        self.tries = 0
        self.error = None


def parse_registration(record: Mapping[str, object]) -> Registration | None:
    """Return the registration in a node's answer; None if there is none."""
    key = record.get("client-key")
    if not isinstance(key, str) or not 0 < len(key) <= _MAX_KEY:
        return None
    # Characters that cannot be printed would break lines of the log.
    if not key.isprintable():
        return None
    release, protocol_version, coalesced = read_versions(record)
    initial = _parse_fingerprints(record.get(CONTENTS_KEY, record.get(INITIAL_KEY)))
    offered = _parse_fingerprints(record.get(OFFERED_KEY))
    release = release[:_MAX_KEY] if release[:_MAX_KEY].isprintable() else "?"
    capabilities = Capabilities(
        protocol_version, coalesced, offered or initial, is_offered=bool(offered)
    )
    proof = record.get(PROOF_KEY)
    if not isinstance(proof, bytes) or len(proof) != PROOF_BYTES:
        proof = b""
    return Registration(key, release, capabilities, proof)


def _parse_fingerprints(value: object) -> frozenset[int]:
    """Parse the fingerprints of a client's initial arrays."""
    data = value if isinstance(value, bytes) else b""
    if len(data) > 8 * _MAX_ARRAYS:
        return frozenset()
    return _fingerprint_set(data)


@lru_cache(maxsize=16)  # most clients have the same arrays, and share one set
def _fingerprint_set(data: bytes) -> frozenset[int]:
    return frozenset(np.frombuffer(data, "<u8", len(data) // 8).tolist())
