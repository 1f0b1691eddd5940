"""Fast coding of long integer vectors: pack several per byte, then Huffman-code.

Nearly all symbols of a quantizer fall into a small range of consecutive values, the
*core*. Depending on the size of the core, two to five symbols are packed into one byte,
so a Huffman code, which spends an integer number of bits per byte, loses little. The
few symbols outside the core (outliers) are stored separately, as an index set and their
values.

This format is used for long vectors, if it costs at most 2% more than the entropy. If
Huffman coding suits the packed bytes poorly, as when most symbols are equal, they are
encoded with `symbols`, which then takes one step per byte instead of one per symbol.
All other vectors are encoded directly with `symbols`. This format starts with the byte
67, followed by::

    varint     lowest value of the core, zigzag encoded
    varint     size of the core, 2 to 256
    varint     length in bytes of the outliers' index set; 0 if there are none
               the index set, then a varint length and the stream of their values
    byte       0: the rest is Huffman coded; 1: the rest is a `symbols` stream
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import WireError
from .huffman import huffman_decode, huffman_encode
from .indices import decode_indices, encode_indices
from .numbers import entropy_bits, read_varint, unzigzag, write_varint, zigzag
from .planning import PATIENCE, Histogram, histogram
from .symbols import check_symbols, decode_symbols, look_up, plan_stream
from .tables import INT64_MAX, INT64_MIN

_MODE_PACKED = 67
_HUFFMAN, _STREAM = 0, 1
_LEAST = 1 << 14  # minimum symbols; below it, table size matters more than speed
_MAX_SIZE_RATIO = 1.02  # maximum size, relative to the entropy
_MAX_OUTLIER_RATIO = 0.2  # maximum cost of the outliers, relative to the entropy
#: A narrower core is slower, so it is used only if it reduces the size by this factor.
#: It packs more neighbors per byte, and neighbors are often similar in real updates.
_NARROW_SIZE_RATIO = 0.95
_SAMPLE_PIECES, _PIECE = 32, 1 << 12  # the sample used to choose the format
_CHUNK = 15 << 12  # symbols packed at a time; divisible by every count per byte
_TILE = 1 << 15  # entries of a sum that stay in the cache while terms are added
_MAX_SIZE = 256
#: Maps the number of symbols per byte to the largest core size that allows it.
_SIZES = {1: 256, 2: 16, 3: 6, 4: 4, 5: 3, 8: 2}
_CORES = (256, 64, 16, 6, 3)  # core sizes to try
_MIN_STREAM_SYMBOLS = 1 << 17  # minimum symbols for which packing speeds up `symbols`


@dataclass(frozen=True)
class PackedSymbols:
    """Symbols in packed form, for operations that do not need them unpacked.

    Attributes
    ----------
    packed : ndarray of uint8
        Several symbols per byte, with the first as the most significant digit.
    count : int
        Number of symbols.
    low, size : int
        The core consists of ``size`` consecutive values, starting at ``low``.
    places : Tensor
        Sorted positions of the outliers, which are the symbols outside the core.
    others : Tensor
        Values of the outliers, int64.
    """

    packed: NDArray[np.uint8]
    count: int
    low: int
    size: int
    places: Tensor
    others: Tensor

    @property
    def nbytes(self) -> int:
        """The memory used, in bytes."""
        return self.packed.nbytes + self.places.nbytes + self.others.nbytes

    @property
    def bounds(self) -> tuple[int, int]:
        """A lower and an upper bound on all symbols."""
        low, high = self.low, self.low + self.size - 1
        if self.others.numel():
            first, last = map(int, self.others.aminmax())
            low, high = min(low, first), max(high, last)
        return low, high

    def values(self, function: Callable[[Tensor], Tensor]) -> tuple[Tensor, Tensor]:
        """Apply an elementwise function to the core values and to the outliers."""
        return function(self.low + torch.arange(self.size)), function(self.others)

    def mapped(self, function: Callable[[Tensor], Tensor]) -> Tensor:
        """Apply an elementwise function to all symbols, using a lookup table.

        The function is called once with the values of the core, which need not all
        occur, and once with the outliers.
        """
        core, others = self.values(function)
        dtype = core.dtype
        if dtype == torch.bfloat16:  # NumPy has no bfloat16
            core, others = core.view(torch.int16), others.view(torch.int16)
        table = core.numpy()
        if _symbols_per_byte(self.size) > 1:
            table = table[_digit_table(self.size)]
        found = torch.from_numpy(look_up(table, self.packed).reshape(-1)[: self.count])
        if len(others):
            found[self.places] = others
        return found.view(dtype)

    def squared_norm(self, core: Tensor, others: Tensor) -> float:
        """Return the squared norm of the mapped symbols, without unpacking them."""
        digits = _digit_table(self.size)
        per_byte = digits.shape[1]
        found = np.bincount(self.packed, minlength=len(digits))
        counts = np.bincount(digits.ravel(), found.repeat(per_byte), self.size)
        # Do not count the placeholders for the outliers, or the padding at the end.
        behind = np.arange(self.count, len(self.packed) * per_byte)
        for places in (self.places.numpy(), behind):
            row, column = np.divmod(places, per_byte)
            apart = digits[self.packed[row], column]
            counts -= np.bincount(apart, minlength=self.size)
        # Skip values that do not occur, since their squares may be infinite.
        occurs = torch.from_numpy(counts > 0)
        squares = core.to(torch.float64).square()[occurs]
        total = squares.dot(torch.from_numpy(counts)[occurs])
        return float(total) + float(others.to(torch.float64).square().sum())

    def integers(self) -> Tensor:
        """Unpack the symbols to an int64 tensor."""
        return self.mapped(lambda symbols: symbols)


def add_values(
    parts: Sequence[tuple[PackedSymbols, Tensor, Tensor]], out: Tensor
) -> None:
    """Add the dequantized values of many messages to a vector, in place.

    Parameters
    ----------
    parts : sequence of tuple
        For each message, its symbols and the two results of `PackedSymbols.values`. All
        values must have the same dtype, which NumPy must support.
    out : Tensor
        The accumulator, with one entry per symbol of a message.
    """
    by_number: dict[int, list[_RowTable]] = {}
    for part in parts:
        rows = _RowTable.of(*part)
        by_number.setdefault(rows.per_byte, []).append(rows)
    for per_byte, same in by_number.items():
        width = same[0].table.shape[1]
        height = _TILE // width
        total, more = np.empty((2, height, width), dtype=same[0].table.dtype)
        num_bytes = len(same[0].packed)
        slots = np.arange(min(height, num_bytes) * width).reshape(-1, width)
        kept = slots[:, :per_byte].ravel()
        for tile in range(-(-num_bytes // height)):
            found = same[0].put(tile, total)
            for rows in same[1:]:
                found += rows.put(tile, more)
            place = out[tile * len(kept) : (tile + 1) * len(kept)]
            sums = found.reshape(-1)
            if width > per_byte:
                into = more.reshape(-1)[: len(place)]
                sums = sums.take(kept[: len(place)], out=into, mode="clip")
            place += torch.from_numpy(sums[: len(place)]).to(out.device)


class _RowTable(NamedTuple):
    """A lookup table that expands each packed byte of a message to a row of values."""

    packed: NDArray[np.uint8]
    per_byte: int
    table: NDArray[Any]  # one row of values per byte value
    slots: NDArray[np.int64]  # flat position of each outlier within its tile
    others: NDArray[Any]
    ends: list[int]  # outliers of tile t are ends[t]:ends[t + 1]

    @classmethod
    def of(cls, symbols: PackedSymbols, core: Tensor, others: Tensor) -> _RowTable:
        digits = _digit_table(symbols.size)
        per_byte = digits.shape[1]
        # NumPy copies rows of four values several times faster than rows of three.
        width = 4 if per_byte == 3 else per_byte
        table = np.zeros((len(digits), width), dtype=core.numpy().dtype)
        table[:, :per_byte] = core.numpy()[digits]
        height = _TILE // width
        row, column = np.divmod(symbols.places.numpy(), per_byte)
        tiles = np.arange(0, len(symbols.packed) + height, height)
        ends = np.searchsorted(row, tiles).tolist()
        slots = row % height * width + column
        return cls(symbols.packed, per_byte, table, slots, others.numpy(), ends)

    def put(self, tile: int, out: NDArray[Any]) -> NDArray[Any]:
        """Expand one tile into ``out``, and return the rows that were written."""
        height = len(out)
        index = self.packed[tile * height : (tile + 1) * height].astype(np.intp)
        found = out[: len(index)]
        self.table.take(index, axis=0, out=found, mode="clip")
        first, last = self.ends[tile : tile + 2]
        if first < last:
            found.reshape(-1)[self.slots[first:last]] = self.others[first:last]
        return found


class _Core(NamedTuple):
    """The range of consecutive values that are packed several to a byte."""

    low: int
    size: int
    filler: int  # placeholder for outliers, as an offset from low


def encode_packed_symbols(symbols: Tensor, patience: int = PATIENCE) -> bytes:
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
        At most 2% larger than the output of `symbols.encode_symbols`.

    Raises
    ------
    InputError
        If the tensor is not a vector of integers.
    """
    values = check_symbols(symbols)
    found = _choose(values) if len(values) >= _LEAST else None
    if found is None:
        return plan_stream(values, patience).write()
    return _write(values, *found, patience)


def read_packed_symbols(data: bytes, count: int) -> PackedSymbols | Tensor:
    """Validate the output of :func:`encode_packed_symbols`, leaving it packed.

    Parameters
    ----------
    data : bytes
        The complete output of that function, or of `symbols.encode_symbols`.
    count : int
        Number of symbols; this and the size of ``data`` bound the memory use.

    Returns
    -------
    PackedSymbols or Tensor
        An int64 tensor on the CPU if the stream is not in the packed format.

    Raises
    ------
    WireError
        If the bytes do not hold exactly `count` symbols.
    """
    if count < 1 or data[:1] != bytes([_MODE_PACKED]):
        return decode_symbols(data, count)
    image, pos = read_varint(data, 1)
    low = unzigzag(image)
    size, pos = read_varint(data, pos)
    if not 2 <= size <= _MAX_SIZE or not INT64_MIN <= low <= INT64_MAX + 1 - size:
        raise WireError(
            f"packed symbols: expected a core of 2 to {_MAX_SIZE} 64-bit integers, "
            f"found {size} starting at {low}; the data are corrupted"
        )
    places = others = torch.empty(0, dtype=torch.int64)
    length, pos = read_varint(data, pos)
    if length:
        places = decode_indices(data[pos : pos + length], count)
        length, pos = read_varint(data, pos + length)
        others = decode_symbols(data[pos : pos + length], places.numel())
        pos += length
    coder = data[pos] if pos < len(data) else -1
    num_bytes = -(-count // _symbols_per_byte(size))
    packed: NDArray[np.unsignedinteger[Any]]
    if coder == _HUFFMAN:
        packed = huffman_decode(data[pos + 1 :], num_bytes)
    elif coder == _STREAM:
        # As unsigned integers, negative values fail the range check below.
        packed = decode_symbols(data[pos + 1 :], num_bytes).numpy().view(np.uint64)
    else:
        raise WireError(
            f"packed symbols: expected coder 0 or 1, found {coder}; the data are "
            "truncated, corrupted or from a newer release"
        )
    top = len(_digit_table(size))
    if int(packed.max()) >= top:
        raise WireError(
            f"packed symbols: expected bytes below {top}, found {packed.max()}; the "
            "data are corrupted"
        )
    packed_bytes = packed.astype(np.uint8, copy=False)
    return PackedSymbols(packed_bytes, count, low, size, places, others)


@lru_cache(maxsize=_MAX_SIZE)
def _symbols_per_byte(size: int) -> int:
    """Return how many symbols fit in one byte, for a core of this size."""
    return max(number for number, most in _SIZES.items() if size <= most)


@lru_cache(maxsize=_MAX_SIZE)
def _digit_table(size: int) -> NDArray[np.intp]:
    """Return a table that maps each byte to its symbols, as offsets in the core."""
    per_byte = _symbols_per_byte(size)
    grid = np.indices((size,) * per_byte, dtype=np.intp)
    rows = np.ascontiguousarray(grid.reshape(per_byte, -1).T)
    rows.flags.writeable = False
    return rows


# --- writing -------------------------------------------------------------------------


def _write(
    values: NDArray[np.integer[Any]], core: _Core, coder: int, patience: int
) -> bytes:
    packed, places, others = _pack(values, core)
    head = [bytes([_MODE_PACKED]), write_varint(zigzag(core.low))]
    head.append(write_varint(core.size))
    if len(places):
        index_set = encode_indices(torch.from_numpy(places), len(values), patience)
        stream = plan_stream(others, patience).write()
        head += [write_varint(len(index_set)), index_set]
        head += [write_varint(len(stream)), stream]
    else:
        head.append(write_varint(0))
    if coder == _HUFFMAN:
        coded = huffman_encode(packed)
    else:
        coded = plan_stream(packed, patience).write()
    return b"".join([*head, bytes([coder]), coded])


def _pack(
    values: NDArray[np.integer[Any]], core: _Core
) -> tuple[NDArray[np.uint8], NDArray[np.int64], NDArray[np.integer[Any]]]:
    """Return the packed bytes, and the positions and values of the outliers."""
    per_byte = _symbols_per_byte(core.size)
    packed = np.empty(-(-len(values) // per_byte), dtype=np.uint8)
    places = [np.empty(0, dtype=np.int64)]
    # Wraparound is harmless: distinct values still have distinct differences.
    unsigned = values.view(f"u{values.itemsize}")
    low = unsigned.dtype.type(core.low % (1 << 8 * values.itemsize))
    for begin in range(0, len(values), _CHUNK):
        distances = unsigned[begin : begin + _CHUNK] - low
        if int(distances.max()) >= core.size:
            others = np.flatnonzero(distances >= core.size)
            distances[others] = core.filler
            places.append(others + begin)
        digits = distances.astype(np.uint8, copy=False)
        if missing := -len(digits) % per_byte:
            digits = np.concatenate([digits, np.zeros(missing, dtype=np.uint8)])
        start = begin // per_byte
        packed[start : start + _CHUNK // per_byte] = _pack_digits(digits, core.size)
    found = np.concatenate(places)
    return packed, found, values[found]


def _pack_digits(digits: NDArray[np.uint8], size: int) -> NDArray[Any]:
    """Pack one chunk of base-``size`` digits into bytes, most significant first."""
    per_byte = _symbols_per_byte(size)
    if per_byte == 1:
        return digits
    if per_byte == 8:
        return np.packbits(digits)
    if per_byte in (2, 4):
        # Viewed as a word, the digits d0, d1, ... form the integer sum d_i 256^i.
        # Multiplied by sum (256 size)^i, its top byte is sum d_i size^(n-1-i), with no
        # carry into it.
        words = digits.view(f"<u{per_byte}")
        factor = sum((256 * size) ** i for i in range(per_byte))
        words *= words.dtype.type(factor % 256**per_byte)
        words >>= words.dtype.type(8 * (per_byte - 1))
        return words
    columns = digits.reshape(-1, per_byte).T
    joined: NDArray[np.uint8] = columns[0] * np.uint8(size)
    for column in columns[1:-1]:
        joined += column
        joined *= np.uint8(size)
    joined += columns[-1]
    return joined


# --- choosing ------------------------------------------------------------------------


def _choose(values: NDArray[np.integer[Any]]) -> tuple[_Core, int] | None:
    """Choose the core and coder from a sample; None if this format is unsuitable.

    The widest suitable core is preferred, unless a narrower one is much smaller. A wide
    core has fewer outliers, and an outlier is far slower to code than a core symbol.
    """
    low, high = int(values.min()), int(values.max())
    sample = _sample(values)
    first, last = int(sample.min()), int(sample.max())
    if first == last:
        return None
    found = histogram(sample, first, last)
    if len(found.outside) > len(sample) // 64:
        return None
    scale = len(values) / len(sample)
    # Values outside the histogram's window cost the same in every format.
    entropy = scale * entropy_bits(found.counts) / 8
    most_bytes, best = _MAX_SIZE_RATIO * entropy, None
    stream_candidates: list[tuple[int, _Core]] = []
    for core in dict.fromkeys(_place_core(found, low, high, most) for most in _CORES):
        outlier_bytes = scale * _estimate_outlier_bytes(found, core)
        if outlier_bytes > _MAX_OUTLIER_RATIO * entropy:
            break
        start = core.low - found.start
        kinds_inside = np.count_nonzero(found.counts[max(start, 0) : start + core.size])
        # A table takes half a byte per value; outliers need a table in any format.
        outlier_bytes -= kinds_inside / 2
        packed, _, _ = _pack(sample, core)
        size = outlier_bytes + scale * len(huffman_encode(packed))
        if size <= most_bytes:
            most_bytes, best = _NARROW_SIZE_RATIO * size, core
        if best is not None:
            continue
        kinds = np.bincount(packed)
        size = outlier_bytes + scale * entropy_bits(kinds) / 8 + np.count_nonzero(kinds)
        if size <= most_bytes:
            stream_candidates.append((_symbols_per_byte(core.size), core))
    if best is not None:
        return best, _HUFFMAN
    if not stream_candidates or len(values) < _MIN_STREAM_SYMBOLS:
        return None
    per_byte, core = max(stream_candidates)
    return (core, _STREAM) if per_byte > 1 else None


def _sample(values: NDArray[np.integer[Any]]) -> NDArray[np.integer[Any]]:
    """Sample evenly spaced runs of a long vector; return a short vector unchanged.

    The spacing is rarely a multiple of a matrix's row length, so the sample covers
    different columns, whose statistics may differ.
    """
    if len(values) <= _SAMPLE_PIECES * _PIECE:
        return values
    last = len(values) - _PIECE
    starts = [i * last // (_SAMPLE_PIECES - 1) for i in range(_SAMPLE_PIECES)]
    return np.concatenate([values[start : start + _PIECE] for start in starts])


def _place_core(found: Histogram, low: int, high: int, most: int) -> _Core:
    """Choose the core of at most ``most`` values that covers the most symbols."""
    size = min(most, high - low + 1)
    counts = found.counts
    sums = np.concatenate([[0], np.cumsum(counts)])
    ends = np.minimum(np.arange(len(counts)) + size, len(counts))
    start = int((sums[ends] - sums[:-1]).argmax())
    begin = min(max(found.start + start, low), high + 1 - size)
    # Use the core's most frequent value as the filler; the overall mode may be outside.
    first = max(begin - found.start, 0)
    mode = first + int(counts[first : begin - found.start + size].argmax())
    return _Core(begin, size, found.start + mode - begin)


def _estimate_outlier_bytes(found: Histogram, core: _Core) -> float:
    """Estimate the bytes for the positions and values of the outliers."""
    start = core.low - found.start
    counts = found.counts.copy()
    counts[max(start, 0) : start + core.size] = 0
    number, all_ = int(counts.sum()), int(found.counts.sum())
    places = np.array([number, all_ - number])
    return (entropy_bits(places) + entropy_bits(counts)) / 8
