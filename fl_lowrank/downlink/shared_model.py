"""The reference model that a server and all its clients hold, and its moves.

With the model x and the reference w, both ends compute ``w + D(x - w)`` from the same
bytes; D(x - w) is what the compressed difference decodes to. What compression leaves
out stays in ``x - w`` and is sent later. This is EF21-P of K. Gruntkowska, A. Tyurin,
P. Richtarik, "EF21-P and Friends: Improved Theoretical Communication Complexity for
Distributed Optimization with Bidirectional Compression", ICML 2023, arXiv 2209.15218,
algorithm 1; there w moves in every round.

References have the dtypes of the model. A move is a sum on the CPU, in float32 (in
float64 for float64 tensors), rounded once, and compressors decode to the same bits on
every machine. Should a reference differ all the same, `fingerprint` detects it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from ..errors import ProtocolError
from ..model.array_kinds import has_one_sign
from ..model.codec import Layout, ModelCodec
from ..model.travel import lossless_down
from ..rng import Rng
from ..types import Tensors
from ..wire.payloads import layout_of, num_bytes
from .change import compressed, moved
from .message import MAX_LINKS, Link

#: In place of a fingerprint: the reference is zeros, which need no message.
ZERO_MODEL = 0
#: Compresses the first model to some six bits an entry; the rest follows later.
START = "ecsq(nmse=0.0005)"
#: Part of a model's bytes that its first version takes, at most.
START_RATIO = 0.2
#: A model below this size is sent whole: describing its arrays costs as much.
LEAST_BYTES = 1 << 14


def fingerprint(tensors: Tensors) -> int:
    """Give a 64-bit hash of a model's names, shapes, dtypes and all bits.

    It is never 0. BLAKE2b takes about a millisecond for 250,000 numbers.
    """
    digest = hashlib.blake2b(digest_size=8)
    for name, tensor in tensors.items():
        digest.update(repr((name, str(tensor.dtype), tuple(tensor.shape))).encode())
        digest.update(tensor.contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return int.from_bytes(digest.digest(), "little") or 1


def fingerprints(tensors: Tensors) -> dict[str, int]:
    """Give the fingerprint of each array by itself."""
    return {name: fingerprint({name: x}) for name, x in tensors.items()}


def followed(
    reference: Tensors,
    held: int,
    links: Sequence[Link],
    end: int,
    layout: Layout,
    whole: Tensors | None = None,
) -> dict[str, Tensor]:
    """Bring a client's reference to where links lead.

    Parameters
    ----------
    reference : Mapping
        The reference that the client holds.
    held : int
        Its fingerprint. It may stand anywhere in the chain: links before it cost
        nothing but bytes.
    links : sequence of Link
        Moves of the reference, in order.
    end : int
        Fingerprint of the reference after all of them.
    layout : Layout
        Layout of the payloads.
    whole : Mapping, optional
        Arrays of the last reference that the client could not have had right.

    Raises
    ------
    ProtocolError
        If the reference is not in the chain, or does not become the announced one.
    WireError
        If a payload is damaged.
    """
    chain = [*(link.before for link in links), end]
    if held not in chain:
        msg = (
            f"the model that it holds, {held:016x}, is none of the {len(chain)} that "
            "this message continues; the server sends the whole model the next time"
        )
        raise ProtocolError(msg)
    start = len(chain) - 1 - chain[::-1].index(held)
    tensors = dict(reference)
    for link in links[start:]:
        tensors = moved(tensors, link.data, layout)
    tensors |= whole or {}
    is_new = start < len(links) or whole is not None
    if is_new and (computed := fingerprint(tensors)) != end:
        msg = (
            f"following the model gives {computed:016x}, expected {end:016x}; this "
            "machine computes otherwise than the server's, or a memory is damaged; "
            "the server sends the whole model the next time"
        )
        raise ProtocolError(msg)
    return tensors


@dataclass
class ReferenceChain:
    """The server's reference, and the moves that lead to it from earlier ones.

    Attributes
    ----------
    tensors : dict
        The reference.
    links : list of Link
        The last moves, together at most as large as the reference.
    end : int
        Fingerprint of the reference.
    """

    tensors: dict[str, Tensor]
    links: list[Link] = field(default_factory=list)
    end: int = field(init=False)

    def __post_init__(self) -> None:
        self.end = fingerprint(self.tensors)

    @classmethod
    def near(
        cls, model: dict[str, Tensor], layout: Layout, reads: int
    ) -> ReferenceChain:
        """Begin near a model, by a first move from zeros in a fifth of its bytes.

        A small model is the reference itself, see `LEAST_BYTES`. So is one with
        infinite numbers, which have no distance to zero. ``reads`` is that of
        `ModelCodec`.
        """
        if num_bytes(layout_of(model)) < LEAST_BYTES:
            return cls(model)
        zeros = {name: torch.zeros_like(x) for name, x in model.items()}
        arrays = {name: model[name].numpy() for name in layout}
        lossless = list(lossless_down(arrays, is_first=True))
        codec = ModelCodec(START, reads=reads)
        change = compressed(model, zeros, layout, codec, {}, Rng(0), lossless)
        if change is None:
            return cls(model)
        # Clients would report an array that lost its other sign as clamped at zero.
        signed = [name for name in arrays if not has_one_sign(arrays[name])]
        if lost := [n for n in signed if has_one_sign(change.model[n].numpy())]:
            lossless += lost
            change = compressed(model, zeros, layout, codec, {}, Rng(0), lossless)
            assert change is not None  # the same finite values as before
        return cls(change.model, [Link(ZERO_MODEL, change.data)])

    @property
    def num_bytes(self) -> int:
        """Size of the reference as a whole."""
        return num_bytes(layout_of(self.tensors))

    def move(self, data: bytes, tensors: dict[str, Tensor]) -> None:
        """Move the reference to ``tensors`` by a payload, which absent clients need."""
        end = fingerprint(tensors)
        if end == self.end:
            return
        self.links.append(Link(self.end, data))
        self.tensors, self.end = tensors, end
        rest = self.num_bytes
        for place in reversed(range(len(self.links))):
            rest -= len(self.links[place].data)
            if rest < 0 or len(self.links) - place > MAX_LINKS:
                del self.links[: place + 1]
                return

    def since(self, held: int) -> tuple[Link, ...] | None:
        """Give the links from a reference to this one; None if it is unknown here."""
        if held == self.end:
            return ()
        starts = [link.before for link in self.links]
        if held not in starts:
            return None
        return tuple(self.links[len(starts) - 1 - starts[::-1].index(held) :])
