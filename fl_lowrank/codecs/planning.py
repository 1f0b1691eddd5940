"""Selection of the frequency table (core and count precision) that costs least.

Only the encoder uses this module; the decoder reads the chosen table from the stream.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..sampling import spread_indices
from .numbers import entropy_bits
from .tables import (
    INT64_MAX,
    INT64_MIN,
    MAX_CORE_SIZE,
    MAX_MANTISSA_BITS,
    Alphabet,
    Table,
    level_of_counts,
    table_bits,
    weights_of_levels,
)

_SAMPLE_SIZE = 4096
_PRECISIONS = np.arange(MAX_MANTISSA_BITS + 1)[:, None]
#: Number of cores tried without improvement before the search stops. Keeping the first
#: core makes a message at most a few bytes larger, and takes a third of the time.
PATIENCE, LITTLE_PATIENCE = 4, 0
#: Without patience, a wider core spans only values with the second count.
_WIDE_CORE, _FREQUENT = 128, 8
_ENTROPY_TOLERANCE = 1.005  # the search stops within this factor of the entropy
#: Overhead in bytes besides the table and the coded data: mode, core and lengths.
FRAME_BYTES = 10
_MIN_PAIRED_BYTES = 1 << 15  # from this many bytes, counting them in pairs is faster


class Histogram(NamedTuple):
    """Counts of the values in a window, and the values outside it.

    ``offsets`` are ``value - start`` modulo 2^64, stored as bytes if the window spans
    all values and they fit. Viewed as unsigned integers, an offset is below
    ``len(counts)`` only if its value is inside the window. ``outside`` holds the other
    values, in their original order.
    """

    start: int
    counts: NDArray[np.int64]
    offsets: NDArray[np.int64] | NDArray[np.uint8]
    outside: NDArray[np.int64]


class TablePlan(NamedTuple):
    """A frequency table, and the size of the stream in bits without its framing.

    ``slots`` holds the slots of the distinct values in the window, followed by those of
    the values outside it.
    """

    table: Table
    slots: NDArray[np.int64]
    bits: float


def histogram(values: NDArray[np.integer[Any]], low: int, high: int) -> Histogram:
    """Count the values in a window of at most 4096 around the median.

    Parameters
    ----------
    values : ndarray of int64, int32, int16, int8 or uint8
        At least one value.
    low, high : int
        The minimum and maximum of the values.

    Returns
    -------
    Histogram
        The window spans all values if it can.
    """
    size = high - low + 1
    none = np.empty(0, dtype=np.int64)
    if size <= 1 << 8:
        # The difference may overflow, but is correct modulo 2**8.
        places = values.astype(np.uint8) - np.uint8(low % (1 << 8))
        return Histogram(low, _count_bytes(places, size), places, none)
    wide = values.astype(np.int64, copy=False)
    if size <= MAX_CORE_SIZE:
        offsets = wide - low
        return Histogram(low, np.bincount(offsets, minlength=size), offsets, none)
    sample = wide[spread_indices(len(wide), _SAMPLE_SIZE)]
    # Use a value that occurs as the median, so that the window is never empty.
    median = int(np.partition(sample, len(sample) // 2)[len(sample) // 2])
    start = median - MAX_CORE_SIZE // 2
    start = max(INT64_MIN, min(start, INT64_MAX + 1 - MAX_CORE_SIZE))
    offsets = wide - start
    is_inside = offsets.view(np.uint64) < MAX_CORE_SIZE
    counts = np.bincount(offsets[is_inside], minlength=MAX_CORE_SIZE)
    return Histogram(start, counts, offsets, wide[~is_inside])


def _count_bytes(places: NDArray[np.uint8], size: int) -> NDArray[np.int64]:
    """Count byte values in pairs, which halves the steps and reduces stalls."""
    even = len(places) & ~1
    if even < _MIN_PAIRED_BYTES:
        return np.bincount(places, minlength=size)
    pairs = np.bincount(places[:even].view(np.uint16), minlength=size << 8)
    table = pairs.reshape(size, 1 << 8)
    counts: NDArray[np.int64] = table.sum(axis=0)[:size] + table.sum(axis=1)
    counts[places[even:]] += 1
    return counts


def plan(found: Histogram, patience: int = PATIENCE) -> TablePlan:
    """Choose a core and a precision by their cost on the histogram.

    Parameters
    ----------
    found : Histogram
        Histogram of a stream with at least two distinct values.
    patience : int
        Number of cores to try without improvement before the search stops.
    """
    values, masses = _weighted_values(found, _SAMPLE_SIZE)
    # A wide table of single occurrences takes longer to read than the values.
    is_sparse = not patience and len(found.counts) > _WIDE_CORE
    cores = _candidate_cores(found, _FREQUENT if is_sparse else 1)
    core = next(cores)
    best, failures = _plan_for_core(core, values, masses), 0
    while (
        failures < patience
        and best.bits > _ENTROPY_TOLERANCE * entropy_bits(masses)
        and (other := next(cores, None))
    ):
        tried = _plan_for_core(other, values, masses)
        if tried.bits < best.bits:
            core, best, failures = other, tried, 0
        else:
            failures += 1
    if len(found.outside) <= _SAMPLE_SIZE:
        return best
    return _plan_for_core(core, *_weighted_values(found, len(found.outside)))


def _weighted_values(
    found: Histogram, most: int
) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return the window's values and at most ``most`` others, with their weights."""
    kinds = np.flatnonzero(found.counts)
    outside = found.outside[spread_indices(len(found.outside), most)]
    values = np.concatenate([kinds + found.start, outside])
    masses = np.full(len(values), len(found.outside) / max(len(outside), 1))
    masses[: len(kinds)] = found.counts[kinds]
    return values, masses


def _plan_for_core(
    core: tuple[int, int], values: NDArray[np.int64], masses: NDArray[np.float64]
) -> TablePlan:
    """Find the best count precision for a core, given values and their frequencies."""
    low, high = core
    below = max(low - int(values.min()), 0).bit_length()
    above = max(int(values.max()) - high, 0).bit_length()
    alphabet = Alphabet(low, high, below, above)
    of_values, widths = alphabet.locate(values)
    sums = np.bincount(of_values, weights=masses)
    slots = np.flatnonzero(sums)
    counts = np.maximum(np.rint(sums[slots]), 1).astype(np.int64)
    levels = level_of_counts(counts, _PRECISIONS)
    weights = weights_of_levels(levels, _PRECISIONS)
    coded = counts.sum() * np.log2(weights.sum(axis=1)) - np.log2(weights) @ counts
    costs = coded + table_bits(slots, levels)
    best = int(costs.argmin())
    bits = float(costs[best]) + float(masses @ widths)
    return TablePlan(Table(alphabet, slots, levels[best], best), of_values, bits)


def _candidate_cores(found: Histogram, threshold: int) -> Iterator[tuple[int, int]]:
    """Yield candidate cores: the span of values above each doubling count threshold."""
    counts, start = found.counts, found.start
    most, last = int(counts.max()), None
    while threshold <= most:
        frequent = np.flatnonzero(counts >= threshold)
        core = start + int(frequent[0]), start + int(frequent[-1])
        if core != last:  # cores only shrink, so duplicates are adjacent
            yield core
        last = core
        threshold *= 2
    mode = start + int(counts.argmax())
    if last != (mode, mode):
        yield mode, mode
