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

from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import InputError, WireError
from .numbers import pack_mask, pack_uints, unpack_mask, unpack_uints
from .symbols import StreamPlan

#: Values must be below ``2**MAX_BITS``.
MAX_BITS = 40
_CHUNK = 1 << 16  # values processed at a time, to stay in the cache
#: At the best width, the unary parts take less than a byte each. The decoder accepts
#: this many bytes more.
_SPARE_BYTES = 1 << 10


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
    size_bytes = 1 + -(-int(bits.min()) // 8)
    width = int(widths[bits.argmin()])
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
        Number of values; this bounds the memory use.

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
    width = data[0] if data else MAX_BITS
    begin = 1 + width // 8 * count + (width % 8 * count + 7) // 8
    fits = 0 < len(data) - begin <= count + _SPARE_BYTES
    if count < 1 or width >= MAX_BITS or not fits:
        raise WireError(
            f"decode_rice: expected {count} numbers with {width} low bits, found "
            f"{len(data)} bytes; the data are truncated, extended or corrupted"
        )
    low = unpack_uints(data[1:begin], width, count).view(np.int64)
    (ends,) = unpack_mask(data[begin:], 8 * (len(data) - begin)).nonzero()
    if len(ends) != count or not data[-1]:
        raise WireError(
            f"decode_rice: expected {count} unary numbers to the last byte, found "
            f"{len(ends)}; the data are corrupted"
        )
    high = np.diff(ends, prepend=-1) - 1
    if int(high.max()) >> (MAX_BITS - width):
        raise WireError(
            f"decode_rice: expected numbers below 2^{MAX_BITS}, found a larger one; "
            "the data are corrupted"
        )
    high <<= width
    high += low
    return torch.from_numpy(high)
