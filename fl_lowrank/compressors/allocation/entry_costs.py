"""Estimates the bits and the error of quantizing entries, from a sample of them."""

import sys
from functools import cached_property

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

type Floats = NDArray[np.float64]

#: The smallest magnitude, in steps, of an entry that is sent: among sparse entries, and
#: among dense ones. The cheaper a zero is, the more entries are best rounded to zero.
DEAD_ZONES = 0.9, 0.54
#: The log2 root mean squares, in steps, at which entries are sparse and dense.
_ZONE_SCALES = -2.5, -0.5
#: The histogram of log2 magnitudes, in root mean squares: its start, and its bins.
_LOWEST, _NUM_BINS, _BIN_WIDTH = -14.0, 176, 0.125
#: The square of each bin. The first one holds the zeros, which no step sends.
_SQUARES = np.append(0.0, 4.0 ** (_LOWEST + _BIN_WIDTH * np.arange(1.5, _NUM_BINS)))
#: The smallest level of each class; the levels of a class count as equally likely.
_LEVELS = np.array([1.0, 2.0, 3.0, *2.0 ** np.arange(2, 26)])
_LOG_EDGES, _CLASS_BITS = np.log2(_LEVELS - 0.5), np.log2(2.0 * np.diff(_LEVELS))
#: The log2 root mean squares, in steps, between which many costs are interpolated.
_GRID = np.concatenate([[-12.0, -8.0], np.arange(-6.0, 1.0, 1 / 3), [1, 2, 4, 8, 20]])


class EntryCosts:
    """The costs per entry of several arrays, as functions of their mean squares.

    Mean squares are in squared steps. They have three dimensions, of which the first
    selects the array.

    Parameters
    ----------
    samples : Tensor
        Sampled entries, of shape (arrays, entries). Their scale does not matter.
    """

    def __init__(self, samples: Tensor) -> None:
        squares = np.square(samples.numpy(force=True))
        # If a sample has only zeros, few entries hold all of the energy.
        squares[:, 0] += np.finfo(squares.dtype).tiny * squares.size
        squares /= squares.mean(axis=1, keepdims=True)
        squares /= 4.0**_LOWEST
        bins = (np.log2(np.maximum(squares, 1.0)) / (2.0 * _BIN_WIDTH)).astype(np.int64)
        self._starts = _NUM_BINS * np.arange(len(bins))[:, None, None]
        places = np.minimum(bins, _NUM_BINS - 1) + self._starts[:, 0]
        counts = np.bincount(places.ravel(), minlength=len(bins) * _NUM_BINS)
        shares = counts.reshape(-1, _NUM_BINS) / bins.shape[1]
        energies = (shares * _SQUARES).cumsum(axis=1)
        self._shares = shares.cumsum(axis=1)
        self._energies = energies / energies[:, -1:]

    def estimate(self, variances: Floats) -> tuple[Floats, Floats]:
        """Return the bits and the squared error per entry."""
        if variances[0].size <= len(_GRID):
            bits, unsent, density = self._compute_costs(variances)
        else:
            places = np.interp(_log2(variances) / 2.0, _GRID, range(len(_GRID)))
            places += self._starts // _NUM_BINS * len(_GRID)
            bits, unsent, density = (_interpolate(x, places) for x in self._tables)
        return bits, unsent * variances + density / 12.0

    @cached_property
    def _tables(self) -> tuple[Floats, ...]:
        return self._compute_costs(np.tile(4.0**_GRID, (len(self._starts), 1, 1)))

    def _compute_costs(self, variances: Floats) -> tuple[Floats, ...]:
        """Return the bits, and the fractions of unsent energy and of sent entries."""
        offsets = _log2(variances) / 2.0 + (_LOWEST + _BIN_WIDTH)
        edges = _LOG_EDGES - offsets[..., None]
        edges[..., 0] = np.log2(choose_dead_zones(variances)) - offsets
        places = (edges / _BIN_WIDTH).clip(0, _NUM_BINS - 1)
        places += self._starts[..., None]
        below = _interpolate(self._shares, places)
        zeros, classes = below[..., 0], below[..., 1:] - below[..., :-1]
        bits = (classes * (_CLASS_BITS - _log2(classes))).sum(axis=3)
        bits -= zeros * _log2(zeros)
        return bits, _interpolate(self._energies, places[..., 0]), 1.0 - zeros


def choose_dead_zones(variances: Floats) -> Floats:
    """Return the smallest magnitude that is sent, given mean squares; all in steps."""
    return np.interp(_log2(variances) / 2.0, _ZONE_SCALES, DEAD_ZONES)


def _log2(x: Floats) -> Floats:
    return np.log2(np.maximum(x, sys.float_info.min))


def _interpolate(table: Floats, places: Floats) -> Floats:
    """Return the entries of a table at fractional flat indices."""
    return np.interp(places, np.arange(table.size), table.ravel())
