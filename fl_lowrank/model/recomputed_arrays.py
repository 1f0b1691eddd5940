"""Detects arrays that training recomputes: centroids, means, a personalized layer.

If the array that a client starts from moves by ``d``, the trained array moves by
``slope * d``. The slope is near 1 for small gradient steps, and 0 for an array that is
computed from scratch. Two consecutive updates suffice to estimate it: the movement of
the trained array is regressed, by least squares, on the movement of the received array
and on the previous update.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from ..sampling import Arrays, Entries, sample_entries
from ..types import State

_MIN_MOVED = 4  # minimum number of moved entries for an estimate
_MIN_SLOPE = 0.2  # an array with a smaller slope is recomputed
_CERTAINTY = 8.0  # width of the confidence interval, in standard errors
_ROUNDING = 1e-5  # relative size of movements that are only rounding noise
_MIN_INDEPENDENCE = 1e-6  # minimum 1 - cos^2 between the two regressors

#: State keys: sampled entries before and after the last training, and a flag per array.
_KEYS = "lossless/before", "lossless/after", "lossless/own"
_NOTHING = np.empty(0)


def find_recomputed_arrays(
    names: Sequence[str], begun: Arrays, trained: Arrays, state: State
) -> tuple[set[str], State]:
    """Return the recomputed arrays, and the state for the next call.

    An array keeps its classification until a later update gives a confident estimate.

    Parameters
    ----------
    names : sequence of str
        The arrays to examine.
    begun, trained : Mapping
        All arrays, before and after training.
    state : State
        State after the last call; unrelated keys are ignored.
    """
    names = [name for name in names if begun[name].size]
    if not names:
        return set(), {}
    x, y = (
        [sample_entries(arrays[name]) for name in names] for arrays in (begun, trained)
    )
    sizes, now = np.array([*map(len, x)]), [np.concatenate(x), np.concatenate(y)]
    *before, known = (state[key].numpy() if key in state else _NOTHING for key in _KEYS)
    flags = known if known.shape == sizes.shape else np.zeros(len(names))
    if [part.shape for part in before] == [part.shape for part in now]:
        with np.errstate(invalid="ignore"):  # infinite entries are ignored
            moves = now[0] - before[0], before[1] - before[0]
            slope, error = _fit_slopes(now[1] - before[1], *moves, sizes)
        is_replaced = (slope + error < _MIN_SLOPE).astype(np.float64)
        flags = np.where(error <= _MIN_SLOPE, is_replaced, flags)
    # Storing a tensor needs a stride, which `cat` adds to empty NumPy arrays.
    kept = (torch.cat([torch.from_numpy(part)]) for part in (*now, flags))
    which = {name for name, is_own in zip(names, flags == 1.0, strict=True) if is_own}
    return which, dict(zip(_KEYS, kept, strict=True))


def _fit_slopes(
    y: Entries, x: Entries, beside: Entries, sizes: NDArray[np.int64]
) -> tuple[Entries, Entries]:
    """Fit ``y = a x + b beside`` for each array; return ``a`` and its error bound.

    Entries in which ``x`` is zero up to rounding are ignored. If too few remain, the
    error bound is infinite.
    """
    begins = np.cumsum(sizes) - sizes
    moved = np.where(np.isfinite(y + x + beside), abs(x), 0.0)
    known = moved > _ROUNDING * np.maximum.reduceat(moved, begins).repeat(sizes)
    y, x, u = (np.where(known, part, 0.0) for part in (y, x, beside))
    count, xx, xu, uu, xy, uy = (
        np.add.reduceat(part, begins)
        for part in (known * 1.0, x * x, x * u, u * u, x * y, u * y)
    )
    unlike = xx * uu - xu * xu
    tells = (count >= _MIN_MOVED) & (unlike > _MIN_INDEPENDENCE * xx * uu)
    unlike[~tells] = 1.0
    a, b = (uu * xy - xu * uy) / unlike, (xx * uy - xu * xy) / unlike
    rest = np.add.reduceat((y - a.repeat(sizes) * x - b.repeat(sizes) * u) ** 2, begins)
    error = _CERTAINTY * np.sqrt(rest / np.maximum(count - 2, 1) * uu / unlike)
    return a, np.where(tells, error, np.inf)
