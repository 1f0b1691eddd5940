"""Deterministic samples and projections of an array, for cheap statistics."""

import hashlib
import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

type Entries = NDArray[np.float64]
type Arrays = Mapping[str, NDArray[Any]]
#: A random projection of each array, which roughly preserves distances.
type Projections = Mapping[str, Entries]

PROJECTION_SIZE = 61  # a prime, so that the columns of a matrix do not line up
GOLDEN = (math.sqrt(5.0) - 1.0) / 2.0  # its multiples are equidistributed modulo 1


# Cached, because the same array sizes occur in every message.
@lru_cache(maxsize=128)
def spread_indices(size: int, most: int) -> NDArray[np.int64]:
    """Return up to ``most`` increasing indices, spread over ``range(size)``.

    The indices are jittered, because a fixed stride often equals the row length of a
    matrix and would sample a single column. The result is shared; do not modify it.
    """
    numbers = np.arange(min(size, most))
    strides = size / max(len(numbers), 1)
    return ((numbers + numbers * GOLDEN % 1.0) * strides).astype(np.int64)


def sample_entries(x: NDArray[Any], most: int = 256) -> Entries:
    """Return up to ``most`` evenly spread entries of an array, as float64."""
    entries: Entries = x.reshape(-1)[spread_indices(x.size, most)].astype(np.float64)
    return entries


def find_levels(x: NDArray[Any], most: int) -> NDArray[Any] | None:
    """Return an array's distinct values in order; None if there are more than ``most``.

    A sample rules out most arrays, and usually has all values of the others.
    """
    flat = x.reshape(-1)
    levels = np.unique(flat[spread_indices(flat.size, 4 * most)])
    if not 0 < len(levels) <= most:
        return None
    others = flat[~np.isin(flat, levels)]
    if len(np.unique(others[: 4 * most])) > most:  # as in a sparse array
        return None
    levels = np.union1d(levels, others)
    return levels if len(levels) <= most else None


def project_array(x: NDArray[Any]) -> Entries:
    """Add up the entries with random signs; unlike a sample, this misses no change."""
    flat = x.reshape(-1)
    count, extra = divmod(flat.size, PROJECTION_SIZE)
    rows = flat[extra:].reshape(count, PROJECTION_SIZE)
    with np.errstate(over="ignore", invalid="ignore"):
        sums = np.einsum("i,ij", _draw_signs(count), rows, dtype=np.float64)
        sums[:extra] += flat[:extra]
    return np.asarray(np.where(np.isfinite(sums), sums, 0.0))


@lru_cache(maxsize=64)
def _draw_signs(count: int) -> NDArray[np.int8]:
    noise = np.frombuffer(hashlib.shake_128().digest(count), np.int8)
    return np.where(noise < 0, np.int8(-1), np.int8(1))
