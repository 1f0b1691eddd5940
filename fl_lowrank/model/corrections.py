"""Corrections of single entries, for the guarantees that compression would break.

A sender compares what the receiver would decode with the true array. Only an array that
breaks a guarantee gets a `Correction`, so ordinary messages have none or few.

The corrections of a message are one sealed frame. For each corrected array, it holds::

    varint     the array's position in the update
    varint     the length of the following
    byte       flags, which say what follows
    mask       an index set: the zeros, or where they differ from those of the base
    entries    an index set, and a lossless payload with the values at these indices
    updates    a lossless payload with the updates that these values replace
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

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
from .palette import Palette
from .parts import naming_tensor

_HAS_MASK, _IS_RELATIVE, _HAS_ENTRIES, _HAS_UPDATES = 1, 2, 4, 8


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
    """

    size: int
    zeros: NDArray[np.bool_] | None = None
    places: NDArray[np.int64] = field(default_factory=_create_empty)
    values: NDArray[Any] = field(default_factory=_create_empty)
    updates: NDArray[Any] = field(default_factory=_create_empty)

    @property
    def is_empty(self) -> bool:
        """Whether the correction changes nothing."""
        return self.zeros is None and not len(self.places)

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

    def pack(self, base: NDArray[Any] | None, dtype: torch.dtype) -> bytes:
        """Serialize, for a receiver whose own array has the zeros of ``base``."""
        flags, parts = 0, list[bytes]()
        if self.zeros is not None:
            flags, mask = _HAS_MASK, self.zeros
            if base is not None:
                changed = mask ^ (base.reshape(-1) == 0.0)
                if _count_minority(changed) < _count_minority(mask):
                    flags, mask = _HAS_MASK | _IS_RELATIVE, changed
            parts.append(_pack_indices(np.flatnonzero(mask), self.size))
        if len(self.places):
            flags |= _HAS_ENTRIES
            parts += _pack_indices(self.places, self.size), _pack(self.values, dtype)
        if len(self.updates):
            flags |= _HAS_UPDATES
            parts.append(_pack(self.updates, dtype))
        return b"".join((bytes([flags]), *parts))

    @staticmethod
    def unpack(data: bytes, base: NDArray[Any] | None, of: TensorLayout) -> Correction:
        """Invert `pack`; raise `WireError` if the bytes do not fit the array."""
        reader, size, zeros = Reader(data), of.numel, None
        (flags,) = reader.take(1)
        lacks_base = flags & _IS_RELATIVE and (base is None or base.size != size)
        if flags >= 2 * _HAS_UPDATES or lacks_base:
            raise WireError(f"correction: invalid flags ({flags})")
        if flags & _HAS_MASK:
            zeros = np.zeros(size, np.bool_)
            zeros[_unpack_indices(reader, size)] = True
            if base is not None and flags & _IS_RELATIVE:
                zeros ^= base.reshape(-1) == 0.0
        places = values = updates = _create_empty()
        if flags & _HAS_ENTRIES:
            places = _unpack_indices(reader, size)
            values = _unpack(reader, len(places), of.dtype)
        if flags & _HAS_UPDATES:
            updates = _unpack(reader, len(places), of.dtype)
        reader.finish()
        return Correction(size, zeros, places, values, updates)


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

    Raises
    ------
    WireError
        If the bytes are corrupted; on access, if a correction does not fit its array.
    """

    def __init__(self, data: Buffer, layout: Layout, bases: Arrays) -> None:
        self._layout, self._bases, names = layout, bases, list(layout)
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
            return Correction.unpack(self._packed[name], base, self._layout[name])

    def __contains__(self, name: object) -> bool:
        return name in self._packed

    def __iter__(self) -> Iterator[str]:
        return iter(self._packed)

    def __len__(self) -> int:
        return len(self._packed)

    @property
    def masked(self) -> list[str]:
        """The arrays that have a mask."""
        return [n for n, data in self._packed.items() if data and data[0] & _HAS_MASK]

    @property
    def sizes(self) -> list[tuple[tuple[str, ...], int]]:
        """Each array with the bytes of its correction, as in `SplitUpdate.sizes`."""
        return [((name,), len(data)) for name, data in self._packed.items()]


def pack_corrections(packed: Mapping[str, bytes], layout: Layout) -> bytes:
    """Join the results of `Correction.pack`; no corrections take no bytes."""
    parts = [
        write_varint(position) + prefix_with_length(packed[name])
        for position, name in enumerate(layout if packed else ())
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


def _pack_indices(places: NDArray[np.int64], size: int) -> bytes:
    indices = torch.from_numpy(places)
    return prefix_with_length(encode_indices(indices, size, LITTLE_PATIENCE))


def _unpack_indices(reader: Reader, size: int) -> NDArray[np.int64]:
    return decode_indices(reader.take_framed(), size).numpy()


def _pack(values: NDArray[Any], dtype: torch.dtype) -> bytes:
    x = torch.from_numpy(values).to(dtype)
    return pack_body(Palette().encode(x, {}, Rng(0))[0])


def _unpack(reader: Reader, count: int, dtype: torch.dtype) -> NDArray[Any]:
    expected = TensorLayout((count,), dtype)
    return decoders.decode(unpack_body(reader, decoders.KINDS, expected)).numpy()
