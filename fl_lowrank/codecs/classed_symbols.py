"""Entropy coding of integers whose magnitude varies by region, one table per class.

Quantized low-rank factors are an example: the leading components have large values, and
the last ones are close to zero. Blocks of consecutive values are therefore grouped into
classes by magnitude, and each class is encoded as a separate `symbols` stream. This
format starts with the byte 68, followed by::

    varint     number of values per block
    varint     length in bytes of the class stream, which has one class per block
               the class stream
    for each class that occurs, in ascending order:
      varint   length in bytes of its stream
               its stream
"""

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import WireError
from .numbers import entropy_bits, read_varint, write_varint
from .packed_symbols import PackedSymbols, read_packed_symbols
from .planning import histogram
from .symbols import check_symbols, decode_symbols, plan_stream

_MODE_CLASSED = 68
_BLOCK, _CLASSES = 64, 4  # larger values save no further bytes
_MAX_BLOCK, _MAX_CLASSES = 1 << 16, 256
#: Range of vector lengths for this format. Below it, the tables cost more than the
#: classes save. Above it, decoding is too slow for a server with many clients.
_LEAST, _MOST = 1 << 11, 1 << 18
_MIN_SAVING = 0.03  # estimated bits per value, below which no tables are planned
_LENGTH_BYTES = 2  # of a typical stream
_NEAR_ZERO = 0.1  # magnitudes below this are treated as similar
#: Initial class centers, as quantiles, and the number of Lloyd iterations.
_QUANTILES, _LLOYD_ITERATIONS = (0.05, 0.35, 0.65, 0.95), 8


def encode_classed_symbols(symbols: Tensor, patience: int) -> bytes | None:
    """Encode an integer vector by classes, or return None if that saves nothing.

    See `packed_symbols.encode_packed_symbols` for the parameters and exceptions.
    """
    values = check_symbols(symbols)
    if not _LEAST <= len(values) <= _MOST:
        return None
    missing = -len(values) % _BLOCK
    blocks = np.pad(values, (0, missing)).reshape(-1, _BLOCK)
    means = np.abs(blocks.astype(np.float32)).mean(axis=1).astype(float) + _NEAR_ZERO
    logs = np.log2(means)
    if np.log2(means.mean()) - logs.mean() < _MIN_SAVING:
        return None
    classes = _classify_blocks(logs)
    plans = [plan_stream(classes, patience)]
    for number in np.unique(classes):
        own = classes == number
        part = blocks[own].ravel()
        part = part[: len(part) - missing * own[-1]]
        plans.append(plan_stream(part, patience))
    size_bytes = sum(plan.size_bytes + _LENGTH_BYTES for plan in plans)
    # A single stream cannot be shorter than its entropy, which is quicker to compute.
    counts = histogram(values, int(values.min()), int(values.max())).counts
    if size_bytes > entropy_bits(counts) / 8 and (
        size_bytes > plan_stream(values, patience).size_bytes
    ):
        return None
    parts = (plan.write() for plan in plans)
    framed = (piece for part in parts for piece in (write_varint(len(part)), part))
    return b"".join([bytes([_MODE_CLASSED]), write_varint(_BLOCK), *framed])


def _classify_blocks(logs: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Assign each block to a class by the logarithm of its mean magnitude.

    The classes are found by k-means (S. Lloyd, "Least Squares Quantization in PCM",
    1982), because fixed boundaries could separate similar blocks.
    """
    places = np.multiply(_QUANTILES, len(logs) - 1)
    centres = np.interp(places, np.arange(len(logs)), np.sort(logs))
    for _ in range(_LLOYD_ITERATIONS):
        found = np.searchsorted((centres[1:] + centres[:-1]) / 2, logs)
        counts = np.bincount(found, minlength=_CLASSES)
        totals = np.bincount(found, logs, _CLASSES)
        centres = np.where(counts, totals / np.maximum(counts, 1), centres)
    classes: NDArray[np.uint8] = found.astype(np.uint8)
    return classes


def read_classed_symbols(data: bytes, count: int) -> PackedSymbols | Tensor:
    """Decode the output of :func:`encode_classed_symbols` or another symbol encoder.

    See `packed_symbols.read_packed_symbols` for the parameters and exceptions.
    """
    if count < 1 or data[:1] != bytes([_MODE_CLASSED]):
        return read_packed_symbols(data, count)
    block, pos = read_varint(data, 1)
    if not 0 < block <= _MAX_BLOCK:
        raise WireError(
            f"classed symbols: expected blocks of 1 to {_MAX_BLOCK} values, found "
            f"{block}; the data are corrupted"
        )
    length, pos = read_varint(data, pos)
    classes = decode_symbols(data[pos : pos + length], -(-count // block)).numpy()
    pos += length
    low, high = int(classes.min()), int(classes.max())
    if low < 0 or high >= _MAX_CLASSES:
        raise WireError(
            f"classed symbols: expected classes from 0 to {_MAX_CLASSES - 1}, found "
            f"{low} to {high}; the data are corrupted"
        )
    missing = len(classes) * block - count
    blocks = np.empty((len(classes), block), dtype=np.int64)
    for number in np.unique(classes):
        (own,) = (classes == number).nonzero()
        short = missing if own[-1] == len(classes) - 1 else 0
        length, pos = read_varint(data, pos)
        part = data[pos : pos + length]
        found = decode_symbols(part, len(own) * block - short).numpy()
        if short:
            found = np.pad(found, (0, short))
        blocks[own] = found.reshape(-1, block)
        pos += length
    if pos != len(data):
        raise WireError(
            f"classed symbols: expected {pos} bytes, found {len(data)}; the data are "
            "truncated or have trailing bytes"
        )
    return torch.from_numpy(blocks.reshape(-1)[:count])
