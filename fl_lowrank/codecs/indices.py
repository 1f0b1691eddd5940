"""Encoding of index sets, in the shortest of several formats.

The first byte identifies the format:

- 0: the empty set;
- 1: all indices;
- 2: a bitmap;
- 3: gaps under the model of a uniformly random set (`gaps`);
- 4: gaps as a `symbols` stream with a frequency table, which exploits runs, rows and
  columns;
- 5: the complement, in one of the other formats;
- 6: gaps in Golomb-Rice codes (`rice`).

Format 6 decodes ten times faster than format 3, and is used if it is at most 0.5%
larger. That holds for small sets, and for large sets whose density suits codes with an
integer number of bits, such as 0.5%, 1% or 2%. With reduced ``patience``, format 6
always replaces format 3, which is up to 2% shorter, and format 4 must save 10%.
"""

import math

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import InputError, WireError
from .gaps import read_random_gaps, write_random_gaps
from .numbers import entropy_bits, pack_mask, read_varint, unpack_mask, write_varint
from .planning import FRAME_BYTES, PATIENCE
from .rice import MAX_BITS, decode_rice, plan_rice
from .symbols import decode_symbols, plan_stream

_MANY_GAPS = 4096  # limit on the distinct gaps that a table can hold
_FREQUENT_GAPS = 64  # in small sets, longer gaps rarely get a separate table entry
#: Allowed size of the fast format, relative to the shortest.
_MAX_RICE_SIZE_RATIO = 1.005
#: With reduced patience, a table must be below this relative size.
_MAX_TABLE_SIZE_RATIO = 0.9
_NOTHING, _EVERYTHING, _BITMAP, _RANDOM, _STREAM, _COMPLEMENT, _RICE = range(7)


def encode_indices(indices: Tensor, universe: int, patience: int = PATIENCE) -> bytes:
    """Encode a strictly increasing vector of indices, including its length.

    Parameters
    ----------
    indices : Tensor
        One-dimensional, int64, strictly increasing, in ``[0, universe)``; on any
        device.
    universe : int
        Number of possible indices.
    patience : int
        See `planning.plan`.

    Returns
    -------
    bytes
        About ``log2(binomial(universe, k)) / 8`` bytes for a uniformly random set of k
        indices, and fewer for a clustered set.

    Raises
    ------
    InputError
        If the tensor is not such a vector.
    """
    if indices.dtype != torch.int64 or indices.dim() != 1:
        raise InputError(
            "encode_indices: expected a one-dimensional int64 tensor, found "
            f"{indices.dtype} of shape {tuple(indices.shape)}; convert it first"
        )
    places = indices.detach().cpu().numpy()
    count = len(places)
    if count and not (
        places[0] >= 0 and places[-1] < universe and (places[1:] > places[:-1]).all()
    ):
        raise InputError(
            "encode_indices: expected strictly increasing indices in [0, "
            f"{universe}), found {places.min()} to {places.max()} or not increasing; "
            "sort them and remove duplicates"
        )
    if 2 * count > universe > count:
        others = np.flatnonzero(~_to_bitmap(places, universe))
        return bytes([_COMPLEMENT]) + _encode_shortest(others, universe, patience)
    return _encode_shortest(places, universe, patience)


def decode_indices(data: bytes, universe: int) -> Tensor:
    """Invert :func:`encode_indices`.

    Parameters
    ----------
    data : bytes
        The complete output of :func:`encode_indices`.
    universe : int
        Number of possible indices; bounds the memory use.

    Returns
    -------
    Tensor
        One-dimensional, int64, strictly increasing, in ``[0, universe)``, on the CPU.

    Raises
    ------
    WireError
        If the bytes are not a valid encoding of such a set.
    """
    is_complement = data[:1] == bytes([_COMPLEMENT])
    if is_complement:
        data = data[1:]
    form = data[0] if data else -1
    if form == _BITMAP:
        places = np.flatnonzero(unpack_mask(data[1:], universe))
    elif form in (_RANDOM, _STREAM, _RICE):
        places = _read_gaps(data, universe, form)
    elif form in (_NOTHING, _EVERYTHING) and len(data) == 1:
        places = np.arange(universe if form == _EVERYTHING else 0)
    else:
        raise WireError(
            f"decode_indices: expected a format from 0 to {_RICE} (not nested) and "
            f"its data, found {len(data)} bytes that begin with '{data[:1].hex()}'; "
            "the data are corrupted or from a newer release"
        )
    if is_complement:
        places = np.flatnonzero(~_to_bitmap(places, universe))
    return torch.from_numpy(places)


def _encode_shortest(places: NDArray[np.int64], universe: int, patience: int) -> bytes:
    count = len(places)
    if count in (0, universe):
        return bytes([_EVERYTHING if count else _NOTHING])
    gaps = np.diff(places, prepend=-1) - 1
    hurried = patience < PATIENCE and not universe >> MAX_BITS
    rice = plan_rice(gaps) if hurried else None
    random_size = rice.size_bytes if rice else _estimate_random_size(gaps, universe)
    bitmap_size = 1 + -(-universe // 8)
    least = min(random_size, bitmap_size)
    if _estimate_stream_size(gaps) < (_MAX_TABLE_SIZE_RATIO if rice else 1.0) * least:
        stream = plan_stream(gaps, patience)
        if 1 + len(write_varint(count)) + stream.size_bytes < least:
            return bytes([_STREAM]) + write_varint(count) + stream.write()
    if bitmap_size <= random_size:
        return bytes([_BITMAP]) + pack_mask(_to_bitmap(places, universe))
    announced = write_varint(count)
    if rice is None and not int(gaps.max()) >> MAX_BITS:
        found = plan_rice(gaps)
        rice = found if found.size_bytes <= _MAX_RICE_SIZE_RATIO * random_size else None
    if rice is not None:
        return bytes([_RICE]) + announced + rice.write()
    return bytes([_RANDOM]) + announced + write_random_gaps(gaps, universe)


def _to_bitmap(places: NDArray[np.int64], universe: int) -> NDArray[np.bool_]:
    mask = np.zeros(universe, dtype=np.bool_)
    mask[places] = True
    return mask


def _read_gaps(data: bytes, universe: int, form: int) -> NDArray[np.int64]:
    count, pos = read_varint(data, 1)
    if not 0 < count < universe:
        raise WireError(
            f"decode_indices: expected 1 to {universe - 1} indices, found a declared "
            f"count of {count}; the data are corrupted"
        )
    if form == _RICE:
        gaps = decode_rice(data[pos:], count).numpy()
    elif form == _RANDOM:
        gaps = read_random_gaps(data[pos:], count, universe)
    else:
        gaps = decode_symbols(data[pos:], count).numpy()
    # Check the sum in float64 first, since the exact integer sum could overflow.
    if gaps.min() < 0 or gaps.sum(dtype=np.float64) > 1.001 * universe:
        raise WireError(
            "decode_indices: expected non-negative gaps that sum to at most "
            f"{universe}, found a minimum of {gaps.min()} and a sum of "
            f"{gaps.sum(dtype=np.float64):.3g}; the data are corrupted"
        )
    places: NDArray[np.int64] = np.cumsum(gaps + 1) - 1
    if not 0 <= int(places[-1]) < universe:
        raise WireError(
            f"decode_indices: expected indices below {universe}, found {places[-1]}; "
            "the data are corrupted"
        )
    return places


def _estimate_random_size(gaps: NDArray[np.int64], universe: int) -> float:
    """Estimate the bytes of the random-set format from the count and last index."""
    count, skipped = len(gaps), int(gaps.sum())
    chosen = count / universe
    bits = -count * math.log2(chosen) - skipped * math.log1p(-chosen) / math.log(2)
    return bits / 8 + 8


def _estimate_stream_size(gaps: NDArray[np.int64]) -> float:
    """Estimate optimistically the bytes of the gaps as a `symbols` stream.

    The estimate is the entropy plus, for each distinct gap, its position in the table
    and two bits: one for its count, and about one for the bias of the empirical entropy
    of a small sample (G. Miller, 1955). Long gaps of equal bit length share a symbol.
    This estimate cheaply rules out random sets, for which planning a stream would take
    longer than encoding them.
    """
    sizes = list[float]()
    for end in (_MANY_GAPS, _FREQUENT_GAPS)[: 1 if len(gaps) > _MANY_GAPS else 2]:
        # Gaps below ``end`` have separate entries in the table.
        symbols, open_bits = gaps, 0
        if int(gaps.max()) >= end:
            is_long = gaps >= end
            lengths = np.frexp(gaps[is_long])[1]
            symbols = np.concatenate([gaps[~is_long], end + lengths])
            open_bits = int((lengths - 1).sum())
        counts = np.bincount(symbols)
        kinds = np.count_nonzero(counts)
        table_bits = kinds * (2 + math.log2(len(counts) / kinds))
        bits = entropy_bits(counts) + open_bits + table_bits
        sizes.append(FRAME_BYTES + bits / 8)
    return min(sizes)
