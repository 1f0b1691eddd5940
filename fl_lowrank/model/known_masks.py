"""Lets a client refer to a mask of its last reply, instead of sending it again.

Each request lists the digests of the masks that the server has kept. A client thus
needs no state, and a lost message cannot make the two ends disagree.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Self

_MIN_BYTES = 128  # a smaller mask hardly pays for its digest in both directions
_MAX_PER_CLIENT = 200  # the digests must fit into a request


def compute_digest(mask: bytes) -> str:
    """Return the name of an encoded mask."""
    return hashlib.sha256(mask).hexdigest()[:12]


@dataclass(frozen=True)
class KnownMasks:
    """The encoded masks of a client's last reply, by digest."""

    by_digest: Mapping[str, bytes] = field(default_factory=dict)

    @classmethod
    def select(cls, masks: Iterable[bytes]) -> Self:
        """Keep those of a reply's masks that are worth a digest."""
        largest = sorted(masks, key=len, reverse=True)[:_MAX_PER_CLIENT]
        return cls({compute_digest(x): x for x in largest if len(x) >= _MIN_BYTES})

    def count_bytes(self) -> int:
        """Return the size of all masks."""
        return sum(map(len, self.by_digest.values()))
