"""Entropy coding of integer vectors, close to their order-0 entropy.

The first byte identifies one of three formats:

- 0 to 64: offsets from the minimum, at this fixed bit width (0: a constant vector);
- 65: zigzag varints, for a handful of values with outliers;
- 66: asymmetric numeral systems (`ans`) with a compact frequency table (`tables`,
  chosen by `planning`), followed by the raw low bits of the tail values.

The encoder picks the shortest format. An empty vector encodes to no bytes.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import InputError, WireError
from .ans import ans_decode, ans_encode
from .numbers import (
    entropy_bits,
    pack_uints,
    pack_uneven_uints,
    read_varint,
    unpack_uints,
    unpack_uneven_uints,
    unzigzag,
    write_varint,
    zigzag,
)
from .planning import FRAME_BYTES, PATIENCE, Histogram, TablePlan, histogram, plan
from .tables import INT64_MAX, Entries, Table

_MODE_VARINTS, _MODE_ANS = 65, 66
_MAX_VARINTS = 64  # limited because varints are decoded one by one
_LOOKUP_CHUNK = 1 << 15  # indices looked up at a time, to stay in the CPU cache
_SYMBOL_DTYPES = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8)


def encode_symbols(symbols: Tensor, patience: int = PATIENCE) -> bytes:
    """Encode a vector of integers; the decoder must know its length.

    Parameters
    ----------
    symbols : Tensor
        One-dimensional, of an integer dtype, any 64-bit values, on any device.
    patience : int
        See `planning.plan`.

    Returns
    -------
    bytes
        Empty for no symbols; about ``count * entropy / 8`` plus a table otherwise.

    Raises
    ------
    InputError
        If the tensor is not a vector of integers.
    """
    return plan_stream(check_symbols(symbols), patience).write()


def check_symbols(symbols: Tensor) -> NDArray[np.integer[Any]]:
    """Check that a tensor is a vector of integers, and return it as a NumPy array."""
    if symbols.dtype not in _SYMBOL_DTYPES or symbols.dim() != 1:
        raise InputError(
            "encode_symbols: expected a one-dimensional integer tensor, found "
            f"{symbols.dtype} of shape {tuple(symbols.shape)}; convert it first"
        )
    found: NDArray[np.integer[Any]] = symbols.detach().cpu().contiguous().numpy()
    return found


def decode_symbols(data: bytes, count: int) -> Tensor:
    """Invert :func:`encode_symbols`.

    Parameters
    ----------
    data : bytes
        The complete output of :func:`encode_symbols`.
    count : int
        Number of symbols; this and the size of ``data`` bound the memory use.

    Returns
    -------
    Tensor
        One-dimensional, int64, on the CPU.

    Raises
    ------
    WireError
        If the bytes do not hold exactly `count` symbols.
    """
    if count < 0 or (count == 0) != (len(data) == 0):
        raise WireError(
            f"decode_symbols: expected bytes for {count} symbols, found {len(data)} "
            "bytes; the data are corrupted or have the wrong length"
        )
    if count == 0:
        return torch.empty(0, dtype=torch.int64)
    mode = data[0]
    if mode < _MODE_VARINTS:
        values = _read_fixed(data, count, mode)
    elif mode == _MODE_VARINTS:
        values = _read_varints(data, count)
    elif mode == _MODE_ANS:
        values = _read_ans(data, count)
    else:
        raise WireError(
            f"decode_symbols: expected mode 0 to {_MODE_ANS}, found {mode}; the data "
            "are corrupted or from a newer release"
        )
    return torch.from_numpy(values)


class StreamPlan(NamedTuple):
    """A planned encoding: its approximate size, and a function that writes it."""

    size_bytes: float
    write: Callable[[], bytes]


def plan_stream(
    values: NDArray[np.integer[Any]], patience: int = PATIENCE
) -> StreamPlan:
    """Choose the shortest format for the values, without encoding them yet.

    Parameters
    ----------
    values : ndarray of int64, int32, int16, int8 or uint8
        One-dimensional.
    patience : int
        See `planning.plan`.

    Returns
    -------
    StreamPlan
        Its ``write()`` returns the bytes that :func:`decode_symbols` reads.
    """
    if len(values) == 0:
        return StreamPlan(0, bytes)
    low, high = int(values.min()), int(values.max())
    width = (high - low).bit_length()
    head = bytes([width]) + write_varint(zigzag(low))
    fixed_size = len(head) + -(-width * len(values) // 8)
    plans = [StreamPlan(fixed_size, partial(_write_fixed, values, head, low, width))]
    if width and len(values) <= _MAX_VARINTS:
        varints = bytes([_MODE_VARINTS]) + b"".join(
            write_varint(zigzag(value)) for value in values.tolist()
        )
        plans.append(StreamPlan(len(varints), lambda: varints))
    best = min(plans, key=lambda way: way.size_bytes)
    if not width or best.size_bytes <= FRAME_BYTES:
        return best
    found = histogram(values, low, high)
    if best.size_bytes <= FRAME_BYTES + entropy_bits(found.counts) / 8:
        return best  # planning a table takes as long as encoding thousands of values
    planned = plan(found, patience)
    size_bytes = FRAME_BYTES + planned.bits / 8
    if best.size_bytes <= size_bytes:
        return best
    write = partial(_write_ans, values, found, planned)
    if len(values) > _MAX_VARINTS:
        return StreamPlan(size_bytes, write)
    data = write()  # for short vectors the estimate may be far too small
    return min(best, StreamPlan(len(data), lambda: data), key=lambda w: w.size_bytes)


def look_up[Entry: np.generic](
    table: NDArray[Entry], places: NDArray[np.integer[Any]]
) -> NDArray[Entry]:
    """Return ``table[places]``; the result for out-of-range indices is unspecified.

    Parameters
    ----------
    table : ndarray
        Non-empty; each entry is a value or a row of values.
    places : ndarray of integers
        One-dimensional, of any integer dtype but uint64.
    """
    found = np.empty((len(places), *table.shape[1:]), dtype=table.dtype)
    if table.ndim == 1 and (np.diff(table) == 1).all():
        # A table of consecutive values reduces to an addition.
        np.add(places, table[0], out=found, dtype=table.dtype, casting="unsafe")
        return found
    for begin in range(0, len(places), _LOOKUP_CHUNK):
        part = slice(begin, begin + _LOOKUP_CHUNK)
        # NumPy converts narrow indices to int64; limit that copy to one chunk.
        index = places[part].astype(np.int64, copy=False)
        table.take(index, axis=0, mode="clip", out=found[part])
    return found


def _write_fixed(
    values: NDArray[np.integer[Any]], head: bytes, low: int, width: int
) -> bytes:
    wide = values.astype(np.int64, copy=False)
    offsets = wide.view(np.uint64) - np.uint64(low % (1 << 64))
    return head + pack_uints(offsets, width)


def _read_fixed(data: bytes, count: int, width: int) -> NDArray[np.int64]:
    image, pos = read_varint(data, 1)
    low = unzigzag(image)
    offsets = unpack_uints(data[pos:], width, count)
    highest = low + int(offsets.max())
    if highest > INT64_MAX:
        raise WireError(
            f"decode_symbols: expected 64-bit integers, found {highest}; the data are "
            "corrupted"
        )
    return (offsets + np.uint64(low % (1 << 64))).view(np.int64)


def _read_varints(data: bytes, count: int) -> NDArray[np.int64]:
    if count > _MAX_VARINTS:
        raise WireError(
            f"decode_symbols: expected at most {_MAX_VARINTS} varints, found a "
            f"declared count of {count}; the data are corrupted"
        )
    values, pos = [], 1
    for _ in range(count):
        image, pos = read_varint(data, pos)
        values.append(unzigzag(image))
    if pos != len(data):
        raise WireError(
            f"decode_symbols: expected the end after {count} varints, found "
            f"{len(data) - pos} more bytes; the data are corrupted or have trailing "
            "bytes"
        )
    return np.array(values, dtype=np.int64)


def _write_ans(
    values: NDArray[np.integer[Any]], found: Histogram, planned: TablePlan
) -> bytes:
    table, slots, _ = planned
    kinds = np.flatnonzero(found.counts)
    symbols_of = np.searchsorted(table.slots, slots)
    # Look up each value by its offset in the window, then fix up those outside.
    in_window = np.zeros(len(found.counts), dtype=np.int32)
    in_window[kinds] = symbols_of[: len(kinds)]
    symbols = look_up(in_window, found.offsets)
    if len(found.outside):
        is_outside = found.offsets.view(np.uint64) >= len(found.counts)
        symbols[is_outside] = symbols_of[len(kinds) :]
    coded = ans_encode(symbols, table.weights)
    head = bytes([_MODE_ANS]) + table.to_bytes()
    if table.alphabet.is_exact:
        return head + coded
    entries = table.alphabet.entries(table.slots)
    tails, in_tails = _find_tail_symbols(symbols, entries)
    offsets = values[tails].astype(np.int64, copy=False) - entries.bases[in_tails]
    offsets *= entries.signs[in_tails]
    low_bits = pack_uneven_uints(offsets.view(np.uint64), entries.widths[in_tails])
    return head + write_varint(len(coded)) + coded + low_bits


def _read_ans(data: bytes, count: int) -> NDArray[np.int64]:
    table, pos = Table.read(data, 1)
    alphabet = table.alphabet
    if alphabet.is_exact:
        symbols = ans_decode(data[pos:], table.weights, count)
        first = alphabet.low - alphabet.buckets_below
        return look_up(table.slots + first, symbols)
    entries = alphabet.entries(table.slots)
    size, pos = read_varint(data, pos)
    if size > len(data) - pos:
        raise WireError(
            f"decode_symbols: expected {size} coded bytes, found {len(data) - pos}; "
            "the data are truncated or corrupted"
        )
    symbols = ans_decode(data[pos : pos + size], table.weights, count)
    tails, in_tails = _find_tail_symbols(symbols, entries)
    low_bits = unpack_uneven_uints(data[pos + size :], entries.widths[in_tails])
    bases, offsets = entries.bases[in_tails], low_bits.view(np.int64)
    offsets *= entries.signs[in_tails]
    found = bases + offsets
    if ((found < bases) != (offsets < 0)).any():  # the sum has wrapped around
        raise WireError(
            "decode_symbols: expected 64-bit integers, found values that overflow; "
            "the data are corrupted"
        )
    core = entries.bases[entries.signs == 0]
    if len(core):
        symbols -= np.count_nonzero(entries.signs < 0)
    values = look_up(core if len(core) else entries.bases, symbols)
    values[tails] = found
    return values


def _find_tail_symbols(
    symbols: NDArray[np.int32], entries: Entries
) -> tuple[NDArray[np.int64], NDArray[np.int32]]:
    """Return the positions and symbols of the tail values, outside the core."""
    first = np.count_nonzero(entries.signs < 0)
    end = len(entries.signs) - np.count_nonzero(entries.signs > 0)
    places = np.flatnonzero((symbols < first) | (symbols >= end))
    return places, symbols[places]
