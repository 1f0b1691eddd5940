"""Golomb-Rice codes for geometric data; with no table, they suit short vectors.

Each value is split into its low ``w`` bits, stored directly, and a quotient q, stored
in unary as q zeros and a one. All values share the width that minimizes the size.
Geometrically distributed values with mean M cost about ``log2 M + 1.56`` bits each,
0.12 above their entropy. All low bits come first, then all unary parts::

    width      1 byte
    low bits   as `numbers.pack_uints` writes them
    unary      one bit each, lowest first, padded with zeros

This layout allows vectorized decoding. The few Rice codes in a frequency table
(`tables`) use the conventional interleaved layout instead, and are read one by one.

S. W. Golomb, "Run-length encodings", 1966; R. F. Rice, "Some practical universal
noiseless coding techniques", JPL 79-22, 1979.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import InputError, WireError
from .numbers import (
    pack_mask,
    pack_uints,
    unpack_mask,
    unpack_narrow_rows,
    unpack_uints,
)
from .symbols import StreamPlan

#: Values must be below ``2**MAX_BITS``.
MAX_BITS = 40
_CHUNK = 1 << 16  # values processed at a time, to stay in the cache


def encode_rice(numbers: Tensor) -> bytes:
    """Encode a vector of non-negative integers; the decoder must know its length.

    Parameters
    ----------
    numbers : Tensor
        One-dimensional int64, in ``[0, 2^40)``, on any device.

    Returns
    -------
    bytes
        Empty for an empty vector.

    Raises
    ------
    InputError
        If a number is out of range.
    """
    return plan_rice(numbers.detach().to("cpu", torch.int64).numpy()).write()


def plan_rice(values: NDArray[np.int64]) -> StreamPlan:
    """Choose the width and compute the encoded size, without encoding yet.

    Raises
    ------
    InputError
        If a number is out of range.
    """
    if not len(values):
        return StreamPlan(0, bytes)
    if int(values.min()) < 0 or int(values.max()) >> MAX_BITS:
        raise InputError(
            f"encode_rice: expected numbers in [0, 2^{MAX_BITS}), found "
            f"{int(values.min())} to {int(values.max())}"
        )
    # The best width is close to the logarithm of the mean.
    guess = int(values.sum() // len(values)).bit_length()
    widths = np.arange(max(guess - 3, 0), guess + 1)
    bits = len(values) * (widths + 1)
    for begin in range(0, len(values), _CHUNK):
        bits += (values[begin : begin + _CHUNK] >> widths[:, None]).sum(axis=1)
    size_bytes, width = 1 + -(-int(bits.min()) // 8), int(widths[bits.argmin()])
    return StreamPlan(size_bytes, partial(_write, values, width))


def _write(values: NDArray[np.int64], width: int) -> bytes:
    low = (values & ((1 << width) - 1)).view(np.uint64)
    ends = np.cumsum((values >> width) + 1)
    unary = np.zeros(int(ends[-1]), dtype=np.bool_)
    unary[ends - 1] = True
    head = bytes([width]) + pack_uints(low, width)
    return head + pack_mask(unary)


def decode_rice(data: bytes, count: int) -> Tensor:
    """Decode and validate the output of :func:`encode_rice`.

    Parameters
    ----------
    data : bytes
        The complete output of :func:`encode_rice`.
    count : int
        Number of values; this and the size of ``data`` bound the memory use.

    Returns
    -------
    Tensor
        One-dimensional, int64, on the CPU.

    Raises
    ------
    WireError
        If the bytes do not hold exactly `count` such numbers.
    """
    if count == 0 and not data:
        return torch.empty(0, dtype=torch.int64)
    ((ends,), (low,), width) = _split_rows([data], count)
    high = np.diff(ends, prepend=-1) - 1
    if int(high.max()) >> (MAX_BITS - width):
        raise WireError(
            f"decode_rice: expected numbers below 2^{MAX_BITS}, found a larger one; "
            "the data are corrupted"
        )
    high <<= width
    high += low
    return torch.from_numpy(high)


def decode_rice_indices(
    rows: Sequence[bytes], count: int, universe: int
) -> NDArray[np.int64]:
    """Decode a batch of Rice-coded gap vectors to sorted indices in one pass.

    Parameters
    ----------
    rows : sequence of bytes
        One or more complete outputs of :func:`encode_rice`, all with the same first
        byte (the width).
    count : int
        Number of values per row, at least one.
    universe : int
        Exclusive upper bound on the indices.

    Returns
    -------
    ndarray of int64
        Shape ``(len(rows), count)``; each row is strictly increasing.

    Raises
    ------
    WireError
        If a row does not hold exactly `count` values, or an index is out of range.
    """
    ends, low, width = _split_rows(rows, count)
    step = 1 << width
    # If bit e terminates value i, the quotients of values 0 to i sum to e - i.
    num_steps = int(ends[:, -1].max()) + 1 - count
    if num_steps << width >= universe or count << width > 1 << 62:
        raise WireError(
            f"decode_rice: expected indices below {universe}, found a larger one; the "
            "data are corrupted"
        )
    rest = low - (np.int16(step - 1) if width < 8 else step - 1)
    rest[:, 0] += step - 1
    ends <<= width
    ends += np.add.accumulate(rest, axis=1, dtype=np.int64)
    if (last := int(ends[:, -1].max())) >= universe:
        raise WireError(
            f"decode_rice: expected indices below {universe}, found {last}; the data "
            "are corrupted"
        )
    return ends


def _split_rows(
    rows: Sequence[bytes], count: int
) -> tuple[NDArray[np.int64], NDArray[np.integer[Any]], int]:
    """Return each row's unary end positions and low bits, and the shared width."""
    width = rows[0][0] if rows[0] else MAX_BITS
    begin = 1 + width // 8 * count + (width % 8 * count + 7) // 8
    if count < 1 or width >= MAX_BITS or begin >= min(map(len, rows)):
        raise WireError(
            f"decode_rice: expected {count} numbers with {width} low bits, found "
            f"{min(map(len, rows))} bytes; the data are truncated or corrupted"
        )
    packed = [row[1:begin] for row in rows]
    low: NDArray[np.integer[Any]]
    if width < 8:
        low = unpack_narrow_rows(packed, width, count)
    else:
        uints = [unpack_uints(row, width, count) for row in packed]
        low = np.stack(uints).view(np.int64)
    unary = [row[begin:] for row in rows]
    bits = unpack_mask(b"".join(unary), 8 * sum(map(len, unary)))
    (found,) = bits.nonzero()
    starts = np.array([0, *accumulate(8 * len(part) for part in unary)])
    # Each row must contain ``count`` ones, at least one of them in its last byte.
    right = len(found) == count * len(rows) and all(part[-1] for part in unary)
    if right:
        first, last = found[::count], found[count - 1 :: count]
        right = not ((first < starts[:-1]) | (last >= starts[1:])).any()
    if not right:
        raise WireError(
            f"decode_rice: expected {count} unary numbers to the last byte, found "
            f"{len(found) / len(rows):g}; the data are corrupted"
        )
    ends: NDArray[np.int64] = found.reshape(len(rows), count)
    if len(rows) > 1:
        ends -= starts[:-1, None]
    return ends, low, width
