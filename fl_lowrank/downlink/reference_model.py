"""The reference model that the server and all clients share, and its deltas.

Given the model x and the reference w, both sides compute ``w + D(x - w)`` from the same
bytes, where D(x - w) is the decoded compressed difference. The compression error
remains in ``x - w`` and is sent later. This is EF21-P of K. Gruntkowska, A. Tyurin, P.
Richtarik, "EF21-P and Friends: Improved Theoretical Communication Complexity for
Distributed Optimization with Bidirectional Compression", ICML 2023, arXiv 2209.15218,
algorithm 1, except that the paper advances w in every round.

References have the dtypes of the model. A delta is added on the CPU in float32 (float64
for float64 tensors) and the sum is rounded once. Compressors decode to the same bits on
every machine. If references diverge nevertheless, `fingerprint` detects it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from ..compressors import Ecsq
from ..errors import ProtocolError
from ..model.codec import Layout, ModelCodec
from ..model.lazy import NumpyViews, TensorStore, bytes_of, merge, provide_zeros, spill
from ..plan.downlink import plan_initial_arrays
from ..types import Compressor, Contractive, Exact, Tensors
from ..wire.payloads import layout_of, num_bytes
from ..wire.protocol_versions import CORRECTIONS
from .delta import Delta, apply_delta
from .message import MAX_LINKS, Link

#: Fingerprint that stands for an all-zero reference, which need not be sent.
ZERO_MODEL = 0
#: Compresses the initial model to about six bits per entry; later deltas correct it.
START_NMSE = 0.0005
START = Ecsq(nmse=START_NMSE)
#: Upper bound on the size of the compressed initial model, as a fraction of its bytes.
START_RATIO = 0.2
#: Smaller models are sent uncompressed, because their metadata would cost as much.
MIN_MODEL_BYTES = 1 << 14


def fingerprint(tensors: Tensors) -> int:
    """Return a 64-bit hash of a model's names, shapes, dtypes and values.

    The hash is never 0. BLAKE2b takes about a millisecond for 250,000 values.
    """
    digest = hashlib.blake2b(digest_size=8)
    for name, tensor in tensors.items():
        digest.update(repr((name, str(tensor.dtype), tuple(tensor.shape))).encode())
        digest.update(bytes_of(tensor))
    return int.from_bytes(digest.digest(), "little") or 1


def fingerprints(tensors: Tensors) -> dict[str, int]:
    """Return the fingerprint of each individual array."""
    return {name: fingerprint({name: x}) for name, x in tensors.items()}


def apply_links(
    reference: Tensors,
    held: int,
    links: Sequence[Link],
    end: int,
    layout: Layout,
    whole: Tensors | None = None,
) -> Tensors:
    """Apply a chain of deltas to a client's reference, and verify the result.

    Parameters
    ----------
    reference : Mapping
        The reference that the client holds.
    held : int
        Its fingerprint, which may occur anywhere in the chain. Earlier links are
        skipped.
    links : sequence of Link
        Deltas of the reference, in order.
    end : int
        Expected fingerprint after all deltas.
    layout : Layout
        Layout of the payloads.
    whole : Mapping, optional
        Arrays of the final reference that replace the client's, because its initial
        arrays differed.

    Raises
    ------
    ProtocolError
        If the reference is not in the chain, or the result has the wrong fingerprint.
    WireError
        If a payload is corrupted.
    """
    chain = [*(link.before for link in links), end]
    if held not in chain:
        msg = (
            f"expected one of the {len(chain)} reference models to which this message "
            f"applies, found {held:016x}; the server will send the uncompressed model "
            "next time"
        )
        raise ProtocolError(msg)
    start = len(chain) - 1 - chain[::-1].index(held)
    tensors = reference
    for link in links[start:]:
        tensors = apply_delta(tensors, link.data, layout)
    tensors = merge(tensors, whole or {})
    is_new = start < len(links) or whole is not None
    if is_new and (computed := fingerprint(tensors)) != end:
        msg = (
            f"expected fingerprint {end:016x} after applying the deltas, found "
            f"{computed:016x}; either this machine's arithmetic differs from the "
            "server's, or the stored reference is corrupted; the server will send the "
            "uncompressed model next time"
        )
        raise ProtocolError(msg)
    return tensors


def _choose_start(compressor: Compressor) -> Compressor:
    """Return `START`, unless a compressor guarantees a smaller error."""
    found = compressor.guarantee((MIN_MODEL_BYTES,))
    is_precise = isinstance(found, Contractive) and 1.0 - found.delta < START_NMSE
    return compressor if is_precise or isinstance(found, Exact) else START


@dataclass
class ReferenceChain:
    """The server's reference model, and the deltas that lead to it from earlier ones.

    Attributes
    ----------
    tensors : Mapping
        The reference. A large one is kept on disk, and so are its deltas.
    links : list of Link
        The most recent deltas; in total at most as large as the reference.
    end : int
        Fingerprint of the reference.
    untracked : frozenset of str
        Arrays that the reference does not follow, because they are sent losslessly.
    constant : dict
        Fingerprints of the exact arrays that have not changed since the chain began.
        All clients already have these arrays.
    form : int, optional
        Hash of the layout of the chain's models, including their exact arrays.
    """

    tensors: Tensors
    links: list[Link] = field(default_factory=list)
    end: int = field(init=False)
    untracked: frozenset[str] = frozenset()
    constant: dict[str, int] = field(default_factory=dict)
    form: int | None = None

    def __post_init__(self) -> None:
        self.end = fingerprint(self.tensors)
        self.links = [self._store_link(link.before, link.data) for link in self.links]

    @classmethod
    def copying(cls, model: Tensors, links: Sequence[Link] = ()) -> ReferenceChain:
        """Start a chain whose reference is a model, without keeping that in RAM."""
        return cls(spill(layout_of(model), model.items()), list(links))

    def _store_link(self, before: int, data: bytes) -> Link:
        return Link(before, TensorStore(layout_of(self.tensors)).add_bytes(data))

    @classmethod
    def approximating(
        cls, model: Tensors, layout: Layout, codec: ModelCodec
    ) -> ReferenceChain | None:
        """Start a chain with a delta from zero that approximates the model.

        The delta takes about a fifth of the model's bytes. Rules of ``codec`` hold
        where they are more precise. Returns None if the model is small (see
        `MIN_MODEL_BYTES`) or has non-finite values.
        """
        if num_bytes(layout_of(model)) < MIN_MODEL_BYTES:
            return None
        plan = partial(
            plan_initial_arrays,
            NumpyViews(model),
            takes_corrections=codec.reads >= CORRECTIONS,
        )
        delta = Delta(
            provide_zeros(layout_of(model)),
            layout,
            lambda _: model,
            plan(),
            lambda last, decoded: {
                name: new if last[name].is_lossy else last[name]
                for name, new in plan(decoded).items()
            },
            lossless=layout.keys() - codec.lossy_names(layout),
        )
        data = delta.compress(codec.with_compressors(_choose_start))
        return None if data is None else cls(delta.result, [Link(ZERO_MODEL, data)])

    @property
    def num_bytes(self) -> int:
        """Uncompressed size of the reference."""
        return num_bytes(layout_of(self.tensors))

    def advance(self, data: bytes, tensors: Tensors) -> None:
        """Advance the reference to ``tensors``; keep the delta for absent clients."""
        end = fingerprint(tensors)
        if end == self.end:
            return
        self.links.append(self._store_link(self.end, data))
        self.tensors, self.end = tensors, end
        rest = self.num_bytes
        for place in reversed(range(len(self.links))):
            rest -= len(self.links[place].data)
            if rest < 0 or len(self.links) - place > MAX_LINKS:
                del self.links[: place + 1]
                return

    def links_since(self, held: int) -> tuple[Link, ...] | None:
        """Return the links from an earlier reference, or None if it is unknown."""
        if held == self.end:
            return ()
        starts = [link.before for link in self.links]
        if held not in starts:
            return None
        return tuple(self.links[len(starts) - 1 - starts[::-1].index(held) :])
