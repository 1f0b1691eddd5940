"""Lets a client refer to a mask of its last reply, instead of sending it again.

Each request lists the digests of the masks that the server has kept. A client thus
needs no state, and a lost message cannot make the two ends disagree.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np

_MIN_BYTES = 128  # a smaller mask hardly pays for its digest in both directions
_MAX_PER_CLIENT = 200  # the digests must fit into a request
_MAX_TOTAL_BYTES = 1 << 26


def compute_digest(mask: bytes) -> str:
    """Return the name of an encoded mask."""
    return hashlib.sha256(mask).hexdigest()[:12]


@dataclass
class KnownMasks:
    """The encoded masks of each client's last reply, by client key and digest."""

    by_client: dict[str, Mapping[str, bytes]] = field(default_factory=dict)
    _num_bytes: int = 0

    def record_reply(self, client: str, masks: Iterable[bytes]) -> None:
        """Replace a client's masks, as far as there is room."""
        self.forget(client)
        largest = sorted(masks, key=len, reverse=True)[:_MAX_PER_CLIENT]
        own = {compute_digest(x): x for x in largest if len(x) >= _MIN_BYTES}
        if own and self._num_bytes + _count_bytes(own) <= _MAX_TOTAL_BYTES:
            self.by_client[client] = own
            self._num_bytes += _count_bytes(own)

    def forget(self, client: str) -> None:
        """Free a client's masks; it sends them again if it needs them."""
        self._num_bytes -= _count_bytes(self.by_client.pop(client, {}))

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            client: [np.frombuffer(mask, np.uint8) for mask in masks.values()]
            for client, masks in self.by_client.items()
        }

    @classmethod
    def from_state_dict(cls, plain: Mapping[str, Any]) -> Self:
        """Restore the masks from a checkpoint."""
        known = cls()
        for client, masks in plain.items():
            known.record_reply(client, map(bytes, masks))
        return known


def _count_bytes(masks: Mapping[str, bytes]) -> int:
    return sum(map(len, masks.values()))
