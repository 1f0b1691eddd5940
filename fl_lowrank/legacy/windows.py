"""The arithmetic of compression under a secure sum; it needs only NumPy.

A client's *difference* is its masked integer minus the quantized model that it has
received, modulo the sum's modulus. The client sends a *window* of each difference's
bits. The mask makes the bits below the window uniform, so dropping them adds noise with
a known mean and variance. Dropping the bits above it reduces the sum modulo a smaller
number, which loses nothing while the sum of the updates is small. Linear checksums of
those high bits reveal an overflow.

Modular quantization under secure sums is due to Bonawitz et al., arXiv 1912.00131.

All steps work on chunks. They use integers, and single IEEE operations on floats, so
they give the same bits on every platform.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

type Integers = NDArray[np.integer[Any]]
type Floats = NDArray[np.float64]
type Bytes = bytes | memoryview

#: Entries that are packed together, and share their checksums. Part of the format.
CHUNK = 1 << 15
#: An overflow escapes the checksums with a probability of at most 2 to the minus this,
#: if the clients' values are finite. Flower casts NaN to a number beyond any window.
_CERTAINTY_BITS = 41
#: The unmasked sum arrives in float64, from which a larger one cannot be recovered.
_MAX_MODULUS_BITS = 48
#: Flower's quantized values are int32.
_MAX_LEVELS = 2**31 - 1
#: A window has room for this many times the largest entry of the last sum.
_HEADROOM = 4.0


class Window(NamedTuple):
    """Selects ``bits`` bits of an integer, above its ``shift`` lowest ones."""

    shift: int
    bits: int

    @property
    def top(self) -> int:
        """The position of the first bit above the window."""
        return self.shift + self.bits


@dataclass(frozen=True)
class Ranges:
    """How a secure sum represents numbers.

    Attributes
    ----------
    clipping : float
        Weighted values are clipped to this magnitude.
    levels : int
        The clipped values become integers from 0 to this number.
    modulus_bits : int
        Masks and sums have so many bits.
    max_weight : float
        The number of examples that gives a client's values the weight 1.
    num_clients : int
        The number of sampled clients; fewer may contribute.
    """

    clipping: float
    levels: int
    modulus_bits: int
    max_weight: float
    num_clients: int

    @property
    def is_valid(self) -> bool:
        """Whether a secure sum can have these ranges."""
        return (
            0.0 < self.clipping < math.inf
            and 0.0 < self.max_weight < math.inf
            and 0 < self.modulus_bits < 64
            and 0 < self.levels < 2**self.modulus_bits
            and 0 < self.num_clients < 2**32
        )

    @property
    def allows_differences(self) -> bool:
        """Whether the integer sum can be recovered from the unmasked mean."""
        return self.modulus_bits <= _MAX_MODULUS_BITS and self.levels <= _MAX_LEVELS

    @property
    def full_width(self) -> Window:
        """The window that no sum of differences can overflow."""
        bits = (self.num_clients * self.levels).bit_length() + 1
        return Window(0, min(bits, self.modulus_bits))

    @property
    def num_checksums(self) -> int:
        """The number of checksums of a chunk.

        An overflow changes an entry by less than ``2 ** full_width.bits``. A random
        multiple of that change is thus uniform in the bits from the full width's last
        one up to the modulus, and each checksum tests all of these.
        """
        tested = self.modulus_bits - self.full_width.bits + 1
        return math.ceil(_CERTAINTY_BITS / tested)

    @property
    def word(self) -> np.dtype[Any]:
        """An unsigned type whose own overflow is a multiple of the modulus."""
        return np.dtype("<u4" if self.modulus_bits <= 32 else "<u8")

    def quantize_weight(self, num_examples: float) -> int:
        """Return the integer that stands for a client's weight in the sum."""
        return round(num_examples / self.max_weight * self.levels)

    def quantize(
        self, values: NDArray[Any], weight: int, dither: float
    ) -> NDArray[np.int64]:
        """Return what a client makes of flat values, but with a known dither."""
        with np.errstate(all="ignore"):
            x: Floats = np.multiply(values, weight / self.levels, dtype=np.float64)
        if not (x.min() >= -self.clipping and x.max() <= self.clipping):
            x = np.fmax(np.fmin(x, self.clipping), -self.clipping)  # also replaces NaN
        x += self.clipping
        x *= self.levels / (2.0 * self.clipping)
        x += dither
        return x.astype(np.int64)

    def compute_mean(self, sums: NDArray[Any], count: int, weight: int) -> Floats:
        """Return the mean of ``count`` clients with a total weight, as Flower does."""
        mean: Floats = np.multiply(
            sums, 2.0 * self.clipping / self.levels, dtype=np.float64
        )
        mean -= self.clipping
        mean -= (count - 1) * self.clipping
        mean *= self.levels / weight
        return mean

    def recover_sums(
        self, mean: NDArray[Any], count: int, weight: int
    ) -> NDArray[np.int64]:
        """Invert `compute_mean`; the result is arbitrary for any other input."""
        with np.errstate(all="ignore"):
            x: Floats = np.multiply(
                mean, weight / (2.0 * self.clipping), dtype=np.float64
            )
            x += count * self.levels / 2.0
            np.rint(x, out=x)
            return x.astype(np.int64)


@dataclass(frozen=True)
class Plan:
    """What a client is asked to send; in one round, only the dither differs.

    Attributes
    ----------
    ranges : Ranges
        Those of the round's secure sum.
    seed : int
        64 random bits, which select the checksums and identify the round.
    windows : tuple
        The window of each array that was sent; None if its masked integers are only
        *packed*, with nothing subtracted or dropped.
    dither : float
        Both ends add it to their copies of the model before they round down. The errors
        of a compressed copy then average out over clients and rounds, as Flower's do.
    """

    ranges: Ranges
    seed: int
    windows: tuple[Window | None, ...]
    dither: float = 0.5

    @cached_property
    def _factors(self) -> Integers:
        # NumPy guarantees that a bit generator's raw numbers never change.
        count, word = self.ranges.num_checksums, self.ranges.word
        raw = np.random.PCG64(self.seed).random_raw(count * CHUNK)
        return raw.astype(word).reshape(count, CHUNK)

    def compute_checksums(self, values: Integers) -> Integers:
        """Return random linear combinations of one chunk, modulo the modulus."""
        factors = self._factors[:, : len(values)]
        words = values.astype(factors.dtype, copy=False)
        sums: Integers = np.einsum("kn,n->k", factors, words)
        return _keep_low_bits(sums, self.ranges.modulus_bits)

    def count_checksum_bytes(self, size: int) -> int:
        """Return the bytes of the checksums of an array with so many entries."""
        ranges = self.ranges
        return math.ceil(size / CHUNK) * ranges.num_checksums * ranges.word.itemsize

    def count_omitted_bits(self, window: Window) -> int:
        """Return the bits per entry that a window lacks of the full width."""
        return self.ranges.full_width.bits - window.bits


# Bits and bytes


def list_chunks(size: int) -> list[slice]:
    """Return the chunks of a flat array."""
    return [slice(i, min(i + CHUNK, size)) for i in range(0, size, CHUNK)]


def count_packed_bytes(size: int, bits: int) -> int:
    """Return the bytes that the chunks of an array take with `pack_bits`."""
    return bits // 8 * size + bits % 8 * ((size + 7) // 8)


def pack_bits(values: Integers, bits: int) -> bytes:
    """Pack the low bits of one chunk: whole bytes first, then planes of single bits."""
    num_bytes, num_planes = divmod(bits, 8)
    parts = [(values >> 8 * i).astype(np.uint8) for i in range(num_bytes)]
    if num_planes:
        rest = (values >> 8 * num_bytes).astype(np.uint8)
        parts += [np.packbits(rest & (1 << i)) for i in range(num_planes)]
    return b"".join(part.tobytes() for part in parts)


def unpack_bits(data: Bytes, size: int, bits: int) -> Iterator[Integers]:
    """Yield the chunks of an array that `pack_bits` has packed one after another."""
    word = np.uint32 if bits <= 32 else np.uint64
    num_bytes, num_planes = divmod(bits, 8)
    for chunk in list_chunks(size):
        count, start = chunk.stop - chunk.start, count_packed_bytes(chunk.start, bits)
        packed = np.frombuffer(data, np.uint8, count_packed_bytes(count, bits), start)
        rest = np.zeros(count, np.uint8)
        if num_planes:
            for plane in packed[num_bytes * count :].reshape(num_planes, -1)[::-1]:
                rest += rest
                rest |= np.unpackbits(plane, count=count)
        values: NDArray[Any] = rest.astype(word)
        for byte in packed[: num_bytes * count].reshape(num_bytes, count)[::-1]:
            values <<= 8
            values |= byte
        yield values


def _keep_low_bits(values: Integers, bits: int) -> Integers:
    return values & values.dtype.type((1 << bits) - 1)


def _center(values: Integers, bits: int) -> Integers:
    """Return the numbers nearest to zero that have the same low bits."""
    half = 1 << bits - 1
    return _keep_low_bits(values + half, bits) - half


# The client


class Cut(NamedTuple):
    """An array's differences: the two parts to send, and the bits to keep."""

    checksums: bytes
    window: bytes
    omitted: bytes


def pack_masked(masked: Integers, ranges: Ranges) -> bytes:
    """Return all bits of an array's masked integers."""
    flat, bits = masked.reshape(-1), ranges.modulus_bits
    chunks = (flat[chunk].astype(ranges.word) for chunk in list_chunks(flat.size))
    return b"".join(pack_bits(chunk, bits) for chunk in chunks)


def cut_differences(
    masked: Integers, received: NDArray[Any], weight: int, plan: Plan, window: Window
) -> Cut:
    """Subtract the received array from the masked one, and split the result's bits."""
    ranges = plan.ranges
    masked, received = masked.reshape(-1), received.reshape(-1)
    checksums, windows, omitted = [], [], []
    for chunk in list_chunks(masked.size):
        difference = masked[chunk].astype(ranges.word)
        model = ranges.quantize(received[chunk], weight, plan.dither)
        difference -= model.astype(ranges.word)
        high = difference - _keep_low_bits(difference, window.top)
        checksums.append(plan.compute_checksums(high).astype(ranges.word).tobytes())
        windows.append(pack_bits(difference >> window.shift, window.bits))
        if bits := plan.count_omitted_bits(window):
            low = _keep_low_bits(difference, window.shift)
            omitted.append(pack_bits((high >> window.bits) | low, bits))
    return Cut(b"".join(checksums), b"".join(windows), b"".join(omitted))


# The server


class Term(NamedTuple):
    """What the server knows about one client's part of an array's sum.

    Attributes
    ----------
    weight, dither
        See `Ranges.quantize_weight` and `Plan`.
    sent : ndarray
        The flat array that the client was sent, before compression.
    checksums : bytes, optional
        None if the sum holds the client's masked integers, and not their differences.
    omitted : bytes, optional
        The other bits of the differences, once the server has fetched them.
    """

    weight: int
    dither: float
    sent: NDArray[Any]
    checksums: Bytes | None = None
    omitted: Bytes | None = None


class SumSize(NamedTuple):
    """The size of a sum of differences, in quantization levels.

    Attributes
    ----------
    signal, noise : float
        The mean squares of the true sum, as estimated, and of the known rounding error.
    largest : float
        The largest magnitude of an entry.
    values : float
        The mean square of the sum of the clients' values themselves.
    """

    signal: float
    noise: float
    largest: float
    values: float


class Failure(Enum):
    """Why a sum could not be unwrapped."""

    #: The mean is not one that unmasking can produce.
    CHANGED = auto()
    #: The checksums do not match.
    OVERFLOW = auto()


class Unwrapped(NamedTuple):
    """The flat mean of the clients' arrays, and the size of their summed updates."""

    mean: Floats
    size: SumSize


def choose_window(last: SumSize, growth: float, nmse: float, ranges: Ranges) -> Window:
    """Return the window for a sum that is ``growth`` times as large as the last one."""
    count = ranges.num_clients
    step = growth * math.sqrt(12.0 * nmse * last.signal / count)
    shift = max(int(step).bit_length() - 1, 0)
    # The second bound is the largest rounding error; `num_checksums` relies on it.
    reach = max(_HEADROOM * (growth * last.largest + count), count * 2.0 ** (shift - 1))
    top = int(reach).bit_length() + 1
    return (
        Window(shift, top - shift)
        if top < ranges.full_width.bits
        else ranges.full_width
    )


def measure_sum(mean: NDArray[Any], terms: Sequence[Term], ranges: Ranges) -> SumSize:
    """Return the size of the updates in a mean to which no client sent differences."""
    flat, weight = mean.reshape(-1), sum(term.weight for term in terms)
    meter = _Meter(len(terms) * ranges.levels // 2)
    for chunk in list_chunks(flat.size):
        sums = ranges.recover_sums(flat[chunk], len(terms), weight)
        meter.add(sums, _sum_models(terms, chunk, ranges))
    return meter.compute_size(flat.size, noise=0.0)


def unwrap_sum(
    unmasked: NDArray[Any], terms: Sequence[Term], plan: Plan, window: Window
) -> Unwrapped | Failure:
    """Turn the unmasked mean of windows into the mean of the clients' arrays.

    The result has no rounding error if all terms with checksums have their omitted
    bits. The total weight must be positive.
    """
    ranges, flat = plan.ranges, unmasked.reshape(-1)
    count, weight = len(terms), sum(term.weight for term in terms)
    cut = [term for term in terms if term.checksums is not None]
    whole = [term for term in terms if term.checksums is None]
    expected = _sum_checksums(cut, ranges)
    is_complete = all(term.omitted is not None for term in cut)
    bits = plan.count_omitted_bits(window)
    fetched = [unpack_bits(t.omitted or b"", flat.size, bits) for t in cut]

    # Each client has dropped a uniform number below 2 ** shift.
    dropped = 0 if is_complete else (1 << window.shift) - 1
    expected_low, is_odd = divmod(len(cut) * dropped, 2)
    noise = len(cut) * dropped * (dropped + 2) / 12.0
    top = ranges.full_width.bits if is_complete else window.top

    middle = count * ranges.levels // 2
    mean, meter = np.empty(flat.size), _Meter(middle)
    for chunk, checksums in zip(list_chunks(flat.size), expected, strict=True):
        sums: Integers = ranges.recover_sums(flat[chunk], count, weight)
        if not np.array_equal(ranges.compute_mean(sums, count, weight), flat[chunk]):
            return Failure.CHANGED
        models = _sum_models(whole, chunk, ranges)
        sums -= models
        high: Integers | int = 0
        if is_complete:
            omitted = [next(chunks).astype(np.int64) for chunks in fetched]
            lows = [_keep_low_bits(x, window.shift) for x in omitted]
            sums += sum(lows)
            high = (sum(omitted) - sum(lows)) << window.bits
        sums += expected_low
        update = _center(sums + high, top)
        if not np.array_equal(plan.compute_checksums(update - sums), checksums):
            return Failure.OVERFLOW
        models += _sum_models(cut, chunk, ranges)
        # Where the full width is the modulus, the sum is known only up to a multiple.
        sums = _center(update + models - middle, ranges.modulus_bits) + middle
        meter.add(sums, models)
        mean[chunk] = ranges.compute_mean(sums + 0.5 * is_odd, count, weight)
    return Unwrapped(mean, meter.compute_size(flat.size, noise))


def replace_models(
    mean: NDArray[Any], old: Sequence[Term], new: Sequence[Term], ranges: Ranges
) -> Floats:
    """Return a flat mean in which the arrays of ``new`` replace those of ``old``.

    Both list all clients of the sum. A term that is in both changes nothing.
    """
    flat, result = mean.reshape(-1), np.empty(mean.size)
    count, weight = len(old), sum(term.weight for term in old)
    for chunk in list_chunks(flat.size):
        sums = ranges.recover_sums(flat[chunk], count, weight)
        sums += _sum_models(new, chunk, ranges) - _sum_models(old, chunk, ranges)
        result[chunk] = ranges.compute_mean(sums, count, weight)
    return result


def _sum_models(terms: Sequence[Term], chunk: slice, ranges: Ranges) -> Integers:
    """Return the sum of a chunk of the quantized arrays that clients were sent."""
    total = np.zeros(chunk.stop - chunk.start, np.int64)
    for term in terms:
        total += ranges.quantize(term.sent[chunk], term.weight, term.dither)
    return total


def _sum_checksums(terms: Sequence[Term], ranges: Ranges) -> Integers:
    """Return the checksums of the sum of some terms, with one row for each chunk."""
    rows = [np.frombuffer(term.checksums or b"", ranges.word) for term in terms]
    total = np.add.reduce(rows, dtype=ranges.word.type)
    return _keep_low_bits(total, ranges.modulus_bits).reshape(-1, ranges.num_checksums)


@dataclass
class _Meter:
    """Measures a sum chunk by chunk; ``middle`` is the sum of values that are zero."""

    middle: int
    updates: float = 0.0
    values: float = 0.0
    largest: float = 0.0

    def add(self, sums: Integers, models: Integers) -> None:
        squares = np.square(sums - models, dtype=np.float64)
        self.updates += float(squares.sum())
        self.largest = max(self.largest, math.sqrt(squares.max()))
        self.values += float(np.square(sums - self.middle, dtype=np.float64).sum())

    def compute_size(self, count: int, noise: float) -> SumSize:
        signal = max(self.updates / max(count, 1) - noise, 0.0)
        return SumSize(signal, noise, self.largest, self.values / max(count, 1))
