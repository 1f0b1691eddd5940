"""Lets a node show that it holds a reference, without revealing the reference.

Any node can report any client key, and a delta reveals its base to whoever also has
its result. The proof depends on the arrays themselves: an old copy of a state folder
would hold a stored token too, and logs and file names show fingerprints.
"""

import hashlib
import hmac
from collections.abc import Iterable
from typing import NamedTuple

from torch import Tensor

from ..model.lazy import bytes_of

PROOF_BYTES = 32


def hash_array(x: Tensor) -> str:
    """Return the SHA-256 of an array's dtype, shape and values."""
    digest = hashlib.sha256(f"{x.dtype} {list(x.shape)}".encode())
    digest.update(bytes_of(x))
    return digest.hexdigest()


def compute_proof(array_hashes: Iterable[str], nonce: str) -> bytes:
    """Return the HMAC of a nonce, keyed by the hashes of a reference's arrays."""
    return hmac.digest("".join(sorted(array_hashes)).encode(), nonce.encode(), "sha256")


class Proof(NamedTuple):
    """The nonce that the server has drawn for one node, and that node's answer.

    Attributes
    ----------
    is_simulated : bool
        Whether Flower's simulation has assigned the node's key, so that the node is
        sure to be that client. The server need not draw a nonce for such a node.
    """

    nonce: str = ""
    answer: bytes = b""
    is_simulated: bool = False

    def matches(self, array_hashes: Iterable[str]) -> bool:
        """Return whether the node has shown that it holds these arrays."""
        if not self.nonce:
            return self.is_simulated
        hashes = list(array_hashes)
        if not hashes:
            return False
        return hmac.compare_digest(self.answer, compute_proof(hashes, self.nonce))
