"""The frequency table of a symbol stream: its alphabet and its quantized counts.

Each value in a central range, the *core*, is a separate symbol. The tails on both sides
are grouped into buckets. As in Elias' gamma code, a value at distance ``t >= 1`` from
the core is in bucket ``floor(log2(t))`` of its side, and the lower bits of ``t`` are
stored raw. At most 128 buckets therefore cover all other 64-bit integers, and heavy
tails need few bytes. A *slot* is the index of a core value or a bucket in the alphabet.

Counts are rounded to a short mantissa. With 4 bits, this costs less than 0.01% of the
stream's size; small streams use fewer bits. A table is one bit string::

    gamma      size of the core
    gamma      number of buckets below the core, plus one; then the same for above
    3 bits     width of the mantissa
    gamma      run lengths of slots, alternately present and absent
    4 bits     width of the low part of the Rice codes
    gamma      code of the first count
    Rice       zigzag differences of adjacent count codes, which tend to be small

References
----------
P. Elias, "Universal codeword sets and representations of the integers",
IEEE Transactions on Information Theory, 1975.
"""

from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..errors import WireError
from .numbers import bit_length, read_varint, unzigzag, write_varint, zigzag

INT64_MIN, INT64_MAX = -(1 << 63), (1 << 63) - 1
MAX_CORE_SIZE = 4096
MAX_MANTISSA_BITS = 7
_MAX_ZEROS = 63  # longest prefix of a gamma code: values below 2**64
_MAX_RICE_WIDTH = 15
_MAX_COUNT_BITS = 40  # 4,224 counts then sum to less than 2**53, exact in float64
_MAX_TABLE_BYTES = 1 << 16


class Entries(NamedTuple):
    """How slots decode: ``base + sign * offset``, with an offset of ``width`` bits."""

    bases: NDArray[np.int64]
    signs: NDArray[np.int64]
    widths: NDArray[np.int64]


@dataclass(frozen=True)
class Alphabet:
    """The slots in order of value: the lower buckets, the core, the upper buckets.

    Attributes
    ----------
    low, high : int
        Smallest and largest value of the core.
    buckets_below, buckets_above : int
        Buckets on each side.
    """

    low: int
    high: int
    buckets_below: int
    buckets_above: int

    @property
    def is_exact(self) -> bool:
        """Whether each slot holds a single value, so that values are consecutive."""
        return max(self.buckets_below, self.buckets_above) <= 1

    def locate(
        self, values: NDArray[np.int64]
    ) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return the slot of each value, and the number of raw offset bits it needs."""
        if not (self.buckets_below or self.buckets_above):
            return values - self.low, np.zeros_like(values)
        # Nearest core value.
        nearest = np.minimum(np.maximum(values, self.low), self.high)
        signs = np.where(values < nearest, -1, 1)
        # Distances reach 2^64 - 1, so view them as unsigned integers.
        distances = (signs * (values - nearest)).view(np.uint64)
        lengths = bit_length(distances)  # 0 in the core
        slots = self.buckets_below + (nearest - self.low) + signs * lengths
        return slots, np.maximum(lengths - 1, 0)

    def entries(self, slots: NDArray[np.int64]) -> Entries:
        """Return the base, sign and offset width of each slot."""
        places = slots - self.buckets_below
        nearest = np.minimum(np.maximum(places, 0), self.high - self.low)
        beyond = places - nearest  # steps from the core; 0 in it
        signs = np.sign(beyond)
        widths = np.maximum(np.abs(beyond) - 1, 0)
        # A bucket may start 2^63 beyond the core; the sum is correct modulo 2^64.
        return Entries(self.low + nearest + (signs << widths), signs, widths)


@dataclass(frozen=True)
class Table:
    """Relative frequencies of the slots of an alphabet.

    Attributes
    ----------
    alphabet : Alphabet
        The alphabet; its first and last slots always occur.
    slots : ndarray of int64
        The slots that occur, ascending; at least two.
    levels : ndarray of int64
        Codes of the slots' rounded counts; see :func:`level_of_counts`.
    mantissa_bits : int
        Bits kept after the leading one of a count, in ``[0, 7]``.
    """

    alphabet: Alphabet
    slots: NDArray[np.int64]
    levels: NDArray[np.int64]
    mantissa_bits: int

    @property
    def weights(self) -> NDArray[np.float64]:
        """Weight of each present slot: a positive integer, held in float64."""
        return weights_of_levels(self.levels, self.mantissa_bits)

    def to_bytes(self) -> bytes:
        """Serialize the table with a length prefix; typically 8 to 180 bytes."""
        alphabet, steps = self.alphabet, _zigzag_differences(self.levels)
        width = int(rice_bits(steps).argmin())
        bits = [
            _gamma(alphabet.high - alphabet.low + 1),
            _gamma(alphabet.buckets_below + 1),
            _gamma(alphabet.buckets_above + 1),
            f"{self.mantissa_bits:03b}",
            *map(_gamma, _run_lengths(self.slots).tolist()),
            f"{width:04b}",
            _gamma(int(self.levels[0])),
            *(_rice(step, width) for step in steps.tolist()),
        ]
        digits = "".join(bits)
        size = -(-len(digits) // 8)
        table = int(digits.ljust(8 * size, "0"), 2).to_bytes(size, "big")
        return write_varint(zigzag(alphabet.low)) + write_varint(size) + table

    @staticmethod
    def read(data: bytes, pos: int) -> tuple[Table, int]:
        """Read and validate a table; return it and the offset after it.

        Raises
        ------
        WireError
            If no valid table starts at ``pos``.
        """
        image, pos = read_varint(data, pos)
        size, pos = read_varint(data, pos)
        if size > min(len(data) - pos, _MAX_TABLE_BYTES):
            raise WireError(
                f"Table: expected a table of at most {_MAX_TABLE_BYTES} bytes, found "
                f"a declared size of {size} with {len(data) - pos} bytes left; the "
                "data are corrupted"
            )
        bits = BitReader(data[pos : pos + size])
        core_size, below, above = bits.gamma(), bits.gamma() - 1, bits.gamma() - 1
        if core_size > MAX_CORE_SIZE or max(below, above) > 64:
            raise WireError(
                f"Table: expected a core of at most {MAX_CORE_SIZE} values and 64 "
                f"buckets per side, found {core_size}, {below} and {above}; the data "
                "are corrupted"
            )
        low = unzigzag(image)
        alphabet = Alphabet(low, low + core_size - 1, below, above)
        lowest = low - (1 << below >> 1)  # where the farthest buckets begin
        highest = alphabet.high + (1 << above >> 1)
        if lowest < INT64_MIN or highest > INT64_MAX:
            raise WireError(
                f"Table: expected 64-bit integers, found slots from {lowest} to "
                f"{highest}; the data are corrupted"
            )
        mantissa_bits = bits.fixed(3)
        slots = _read_slots(bits, below + core_size + above)
        width, first = bits.fixed(4), bits.gamma()
        steps = map(unzigzag, bits.rice(width, len(slots) - 1))
        levels = list(accumulate(steps, initial=first))
        bits.finish()
        end = (_MAX_COUNT_BITS + 1 - mantissa_bits) << mantissa_bits
        if min(levels) < 1 or max(levels) >= end:
            raise WireError(
                f"Table: expected codes of counts in [1, {end}), found {min(levels)} "
                f"to {max(levels)}; the data are corrupted"
            )
        table = Table(alphabet, slots, np.array(levels, dtype=np.int64), mantissa_bits)
        return table, pos + size


def level_of_counts(
    counts: NDArray[np.int64], mantissa_bits: int | NDArray[np.int64]
) -> NDArray[np.int64]:
    """Quantize positive counts to monotonically increasing codes, starting at 1.

    Counts up to ``2 * 2**mantissa_bits`` are exact. Larger counts keep
    ``mantissa_bits`` bits after the leading one.
    """
    shifts = np.maximum(bit_length(counts.view(np.uint64)) - 1 - mantissa_bits, 0)
    levels: NDArray[np.int64] = (shifts << mantissa_bits) + (counts >> shifts)
    return levels


def weights_of_levels(
    levels: NDArray[np.int64], mantissa_bits: int | NDArray[np.int64]
) -> NDArray[np.float64]:
    """Return the midpoint of the counts that share each code, a positive integer."""
    shifts = np.maximum((levels >> mantissa_bits) - 1, 0)
    mantissas = levels - (shifts << mantissa_bits)
    counts: NDArray[np.int64] = (mantissas << shifts) + ((1 << shifts) >> 1)
    return counts.astype(np.float64)


def table_bits(
    slots: NDArray[np.int64], levels: NDArray[np.int64]
) -> NDArray[np.float64]:
    """Estimate the bits of :meth:`Table.to_bytes` for each row of codes.

    The few bits that depend only on the alphabet are not included.
    """
    runs = _run_lengths(slots).astype(np.float64)
    run_bits = (2 * np.frexp(runs)[1] - 1).sum()
    level_bits = rice_bits(_zigzag_differences(levels)).min(axis=-1, initial=10**9)
    return np.asarray(run_bits + level_bits, np.float64)


def rice_bits(numbers: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the size in bits of the Rice codes for each candidate width.

    The last axis of the result is the width, starting at 0. Each input row is counted
    separately.
    """
    # The best width is at most the bit length of the mean.
    mean = int(numbers.sum(axis=-1).max()) // max(numbers.shape[-1], 1)
    widths = np.arange(min(mean.bit_length(), _MAX_RICE_WIDTH) + 1)
    shifted = numbers[..., None, :] >> widths[:, None]
    high_parts: NDArray[np.int64] = shifted.sum(axis=-1)
    bits: NDArray[np.int64] = high_parts + (widths + 1) * numbers.shape[-1]
    return bits


def _zigzag_differences(levels: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the zigzag-encoded differences of adjacent codes."""
    steps = levels[..., 1:] - levels[..., :-1]
    return (steps << 1) ^ (steps >> 63)


def _run_lengths(slots: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the lengths of alternating present and absent runs of slots."""
    is_present = np.zeros(slots[-1] - slots[0] + 3, dtype=np.bool_)
    is_present[slots - slots[0] + 1] = True
    ends = np.flatnonzero(is_present[1:] != is_present[:-1])
    return ends[1:] - ends[:-1]


def _read_slots(bits: BitReader, size: int) -> NDArray[np.int64]:
    present = np.zeros(size, dtype=np.bool_)
    pos, is_present = 0, True
    while pos < size or is_present:
        run = bits.gamma()
        if run > size - pos:
            raise WireError(
                f"Table: expected runs that end with a present slot at {size}, found "
                f"one to {pos + run}; the data are corrupted"
            )
        present[pos : pos + run] = is_present
        pos, is_present = pos + run, not is_present
    slots = np.flatnonzero(present)
    if len(slots) < 2:
        raise WireError(
            "Table: expected at least two slots, found one; the data are corrupted"
        )
    return slots


@lru_cache(maxsize=1 << 10)
def _gamma(value: int) -> str:
    """Return the Elias gamma code of ``value >= 1`` as a string of bits."""
    return f"{value:0{2 * value.bit_length() - 1}b}"


@lru_cache(maxsize=1 << 10)
def _rice(value: int, width: int) -> str:
    """Return the Rice code of ``value``: a unary quotient, then `width` low bits."""
    high, low = value >> width, value & ((1 << width) - 1)
    return f"{1 << width | low:0{high + 1 + width}b}"


class BitReader:
    """A validating reader of bit strings, most significant bit first."""

    def __init__(self, data: bytes) -> None:
        size = 8 * len(data)
        self._digits = f"{int.from_bytes(data, 'big'):0{size}b}" if size else ""
        self._pos = 0

    def fixed(self, width: int) -> int:
        """Read `width` bits."""
        end = self._pos + width
        if end > len(self._digits):
            raise WireError(
                f"BitReader: expected {width} more bits, found "
                f"{len(self._digits) - self._pos}; the data are truncated or corrupted"
            )
        value = int(self._digits[self._pos : end] or "0", 2)
        self._pos = end
        return value

    def gamma(self) -> int:
        """Read an Elias gamma code: a positive integer of at most 64 bits."""
        start, one = self._pos, self._digits.find("1", self._pos)
        # The zero prefix gives the number of bits after the one.
        end = 2 * one - start + 1
        if not 0 <= one - start <= _MAX_ZEROS or end > len(self._digits):
            raise WireError(
                f"BitReader: expected a gamma code of at most 64 bits at bit {start}, "
                "found too many zeros or the end of the data; the data are truncated "
                "or corrupted"
            )
        self._pos = end
        return int(self._digits[one:end], 2)

    def rice(self, width: int, count: int) -> list[int]:
        """Read ``count`` Rice codes whose low part has `width` bits."""
        digits, pos, found = self._digits, self._pos, list[int]()
        for _ in range(count):
            one = digits.find("1", pos)
            end = one + 1 + width
            if one < 0 or end > len(digits):
                raise WireError(
                    f"BitReader: expected {count} Rice codes, found {len(found)}; the "
                    "data are truncated or corrupted"
                )
            # The terminating one is parsed with the low part and adds 2^width.
            found.append((one - pos - 1 << width) + int(digits[one:end], 2))
            pos = end
        self._pos = pos
        return found

    def finish(self) -> None:
        """Raise `WireError` unless only the last byte's zero padding is left."""
        rest = self._digits[self._pos :]
        if len(rest) > 7 or "1" in rest:
            raise WireError(
                f"BitReader: expected the end of the bits, found {len(rest)} more; "
                "the data are corrupted or have trailing bytes"
            )
