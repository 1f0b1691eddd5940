"""Corrections of single entries, for the guarantees that compression would break.

A sender compares what the receiver would decode with the true array. Only an array that
breaks a guarantee gets a `Correction`, so ordinary messages have none or few.

The corrections of a message are one sealed frame. For each corrected array, it holds::

    varint     the array's position in the update
    varint     the length of the following
    byte       flags, which say what follows
    mask       an index set: the zeros, or where they differ from those of the base
    kept       likewise, in a reply: entries whose update counts as zero
    entries    an index set, and a lossless payload with the values at these indices
    updates    a lossless payload with the updates that these values replace

In a reply, a digest may stand for the index set of a mask; see `known_masks`. A mask
of whole rows and columns may be the byte 255 and two index sets, the first with its
length. As single entries, columns would take up to a bit per entry of the array.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..codecs.indices import decode_indices, encode_indices
from ..codecs.numbers import write_varint
from ..codecs.planning import LITTLE_PATIENCE
from ..compressors import decoders
from ..errors import WireError
from ..plan.values import TINY
from ..rng import Rng
from ..sampling import Arrays
from ..wire.framing import Buffer, Reader, open_sealed, prefix_with_length, seal
from ..wire.payloads import Layout, TensorLayout, pack_body, unpack_body
from .known_masks import compute_digest
from .palette import Palette
from .parts import naming_tensor

_HAS_ENTRIES = 4
_HAS_UPDATES = 8
_LINES = b"\xff"  # no index set starts with this byte


class _MaskFlags(NamedTuple):
    is_present: int
    is_relative: int
    is_known: int


_ZEROS = _MaskFlags(1, 2, 16)
_KEPT = _MaskFlags(32, 64, 128)


def _create_empty() -> NDArray[Any]:
    return np.empty(0, np.int64)


@dataclass(frozen=True)
class Correction:
    """What the receiver changes in one decoded array; the attributes are flat.

    Attributes
    ----------
    size : int
        The array's number of entries.
    zeros : ndarray, optional
        The mask: which entries are exactly zero. No other entry stays zero.
    places, values : ndarray
        The indices of the entries that are replaced, and their true values.
    updates : ndarray
        In a reply, the decoded update at these indices, in the model's units. With it,
        the server corrects a sum of updates without decoding each of them.
    kept : ndarray, optional
        In a reply, entries that the client has not changed, and that get no update.
    num_rows : int
        The array's number of rows, if ``kept`` is to be sent as whole rows and columns.
    """

    size: int
    zeros: NDArray[np.bool_] | None = None
    places: NDArray[np.int64] = field(default_factory=_create_empty)
    values: NDArray[Any] = field(default_factory=_create_empty)
    updates: NDArray[Any] = field(default_factory=_create_empty)
    kept: NDArray[np.bool_] | None = None
    num_rows: int = 0

    @property
    def is_empty(self) -> bool:
        """Whether the correction changes nothing."""
        return self.zeros is None and self.kept is None and not len(self.places)

    @property
    def affected(self) -> NDArray[np.bool_]:
        """Which entries get their true values."""
        where = (
            np.zeros(self.size, np.bool_) if self.zeros is None else self.zeros.copy()
        )
        where[self.places] = True
        return where

    def apply(self, decoded: NDArray[Any]) -> NDArray[Any]:
        """Return a corrected copy of an array that has its final dtype."""
        flat, limits = decoded.flatten(), np.finfo(decoded.dtype)
        if self.zeros is not None:
            flat[flat == 0.0] = max(TINY, float(limits.smallest_subnormal))
            flat[self.zeros] = 0.0
        flat[self.places] = self.values.clip(limits.min, limits.max)
        return flat.reshape(decoded.shape)

    def pack(
        self,
        base: NDArray[Any] | None,
        dtype: torch.dtype,
        known: Collection[str] | None = None,
    ) -> bytes:
        """Serialize, for a receiver whose own array has the zeros of ``base``.

        ``known`` are the digests of the receiver's masks, if it keeps any.
        """
        flags = 0
        parts = list[bytes]()
        # A mask that does not depend on the base is more likely to be known next time.
        gain = 1 if known is None else 2
        for mask, own in ((self.zeros, _ZEROS), (self.kept, _KEPT)):
            if mask is None:
                continue
            flags |= own.is_present
            changed = mask if base is None else mask ^ (base.reshape(-1) == 0.0)
            if own is _KEPT and self.num_rows:
                data = _encode_lines(mask.reshape(self.num_rows, -1))
            elif gain * _count_minority(changed) < _count_minority(mask):
                flags |= own.is_relative
                data = _encode_mask(changed)
            else:
                data = _encode_mask(mask)
            if known and (digest := compute_digest(data)) in known:
                flags |= own.is_known
                data = bytes.fromhex(digest)
            parts.append(prefix_with_length(data))
        if len(self.places):
            flags |= _HAS_ENTRIES
            parts.append(prefix_with_length(_encode_places(self.places, self.size)))
            parts.append(_pack(self.values, dtype))
        if len(self.updates):
            flags |= _HAS_UPDATES
            parts.append(_pack(self.updates, dtype))
        return b"".join((bytes([flags]), *parts))

    @staticmethod
    def unpack(
        data: bytes,
        base: NDArray[Any] | None,
        of: TensorLayout,
        known: Mapping[str, bytes] = {},
    ) -> Correction:
        """Invert `pack`; raise `WireError` if the bytes do not fit the array."""
        reader = Reader(data)
        size = of.numel
        flags, encoded = _read_masks(reader, known)
        masks = {own: _decode_mask(packed, of) for own, packed in encoded.items()}
        for own, mask in masks.items():
            if flags & own.is_relative:
                if base is None or base.size != size:
                    raise WireError(f"correction: invalid flags ({flags})")
                mask ^= base.reshape(-1) == 0.0
        places = values = updates = _create_empty()
        if flags & _HAS_ENTRIES:
            places = decode_indices(reader.take_framed(), size).numpy()
            values = _unpack(reader, len(places), of.dtype)
        if flags & _HAS_UPDATES:
            updates = _unpack(reader, len(places), of.dtype)
        reader.finish()
        return Correction(
            size, masks.get(_ZEROS), places, values, updates, masks.get(_KEPT)
        )


class Corrections(Mapping[str, Correction]):
    """The corrections of a message, which are decoded on access, since masks are large.

    Parameters
    ----------
    data : Buffer
        The result of `pack_corrections`.
    layout : Layout
        Layout of the update.
    bases : Mapping
        The receiver's own arrays.
    known : Mapping
        The encoded masks that the sender may refer to, by digest.

    Raises
    ------
    WireError
        If the bytes are corrupted; on access, if a correction does not fit its array.
    """

    def __init__(
        self,
        data: Buffer,
        layout: Layout,
        bases: Arrays,
        known: Mapping[str, bytes] = {},
    ) -> None:
        self._known = known
        self._layout = layout
        self._bases = bases
        names = list(layout)
        self._packed = dict[str, bytes]()
        reader = open_sealed(data) if data else Reader(b"")
        while reader.left:
            name = names[reader.varint(len(names) - 1, "the position of an array")]
            if name in self._packed:
                raise WireError(f"correction: array {name!r} is listed twice")
            self._packed[name] = reader.take_framed()

    def __getitem__(self, name: str) -> Correction:
        with naming_tensor(name):
            base = self._bases.get(name)
            return Correction.unpack(
                self._packed[name], base, self._layout[name], self._known
            )

    def __contains__(self, name: object) -> bool:
        return name in self._packed

    def __iter__(self) -> Iterator[str]:
        return iter(self._packed)

    def __len__(self) -> int:
        return len(self._packed)

    @property
    def masked(self) -> list[str]:
        """The arrays that have a mask."""
        return [
            n
            for n, data in self._packed.items()
            if data and data[0] & (_ZEROS.is_present | _KEPT.is_present)
        ]

    def iter_encoded_masks(self) -> Iterator[bytes]:
        """Yield the masks as `KnownMasks` keeps them."""
        for data in self._packed.values():
            yield from _read_masks(Reader(data), self._known)[1].values()

    @property
    def sizes(self) -> list[tuple[tuple[str, ...], int]]:
        """Each array with the bytes of its correction, as in `SplitUpdate.sizes`."""
        return [((name,), len(data)) for name, data in self._packed.items()]


def pack_corrections(packed: Mapping[str, bytes], layout: Layout) -> bytes:
    """Join the results of `Correction.pack`; no corrections take no bytes."""
    if not packed:
        return b""
    parts = [
        write_varint(position) + prefix_with_length(packed[name])
        for position, name in enumerate(layout)
        if name in packed
    ]
    return seal(*parts) if parts else b""


def find_mask(zeros: NDArray[Any], decoded: NDArray[Any]) -> NDArray[np.bool_] | None:
    """Return ``zeros`` as a flat mask, or None if ``decoded`` has just these zeros."""
    return None if np.array_equal(zeros, decoded == 0.0) else zeros.reshape(-1)


def zero_entries(x: Tensor, where: NDArray[Any]) -> Tensor:
    """Return a copy of a tensor with zeros where a mask of as many entries is set."""
    return x.masked_fill(torch.as_tensor(where).reshape(x.shape), 0.0)


def _count_minority(mask: NDArray[np.bool_]) -> int:
    count = int(np.count_nonzero(mask))
    return min(count, mask.size - count)


def _encode_places(places: NDArray[np.int64], size: int) -> bytes:
    return encode_indices(torch.from_numpy(places), size, LITTLE_PATIENCE)


def _encode_mask(mask: NDArray[np.bool_]) -> bytes:
    return _encode_places(np.flatnonzero(mask), mask.size)


def _encode_lines(matrix: NDArray[np.bool_]) -> bytes:
    rows, columns = (_encode_mask(np.asarray(matrix.all(axis))) for axis in (1, 0))
    return _LINES + prefix_with_length(rows) + columns


def _decode_mask(data: bytes, of: TensorLayout) -> NDArray[np.bool_]:
    """Return the flat mask that `_encode_mask` or `_encode_lines` has written."""
    mask = np.zeros(of.numel, np.bool_)
    if not data.startswith(_LINES):
        mask[decode_indices(data, of.numel).numpy()] = True
        return mask
    if len(of.shape) < 2 or of.numel == 0:
        msg = f"correction: expected rows and columns to mask, found shape {of.shape}"
        raise WireError(msg)
    reader = Reader(data[len(_LINES) :])
    matrix = mask.reshape(of.shape[0], -1)
    matrix[decode_indices(reader.take_framed(), matrix.shape[0]).numpy()] = True
    matrix[:, decode_indices(reader.take(), matrix.shape[1]).numpy()] = True
    return mask


def _read_masks(
    reader: Reader, known: Mapping[str, bytes]
) -> tuple[int, dict[_MaskFlags, bytes]]:
    """Read the flags of a correction, and its encoded masks."""
    (flags,) = reader.take(1)
    masks = dict[_MaskFlags, bytes]()
    for own in (_ZEROS, _KEPT):
        if flags & own.is_present:
            masks[own] = reader.take_framed()
        elif flags & sum(own):
            raise WireError(f"correction: invalid flags ({flags})")
        if flags & own.is_known:
            if (digest := masks[own].hex()) not in known:
                msg = f"correction: expected a known mask, found digest {digest:.20}"
                raise WireError(msg)
            masks[own] = known[digest]
    return flags, masks


def _pack(values: NDArray[Any], dtype: torch.dtype) -> bytes:
    x = torch.from_numpy(values).to(dtype)
    return pack_body(Palette().encode(x, {}, Rng(0))[0])


def _unpack(reader: Reader, count: int, dtype: torch.dtype) -> NDArray[Any]:
    expected = TensorLayout((count,), dtype)
    return decoders.decode(unpack_body(reader, decoders.KINDS, expected)).numpy()
