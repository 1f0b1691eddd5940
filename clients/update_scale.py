"""Finds the factor that keeps an array's decoded update within the client's own.

An app may clip its update, as a whole or array by array, and differential privacy
relies on that bound. The residual or the compressor can lengthen the update, so the
server multiplies what it decodes by this factor; see `Manifest.scales`.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from typing import Any

import numpy as np
from numpy.typing import NDArray

#: Factors are multiples of its inverse, to keep the manifest short.
_LEVELS = 1000
#: A norm may exceed its limit by this fraction, which rounding explains.
_TOLERANCE = 1e-6
_CHUNK = 1 << 16  # entries whose float64 copy fits the CPU cache
_L1 = bool(os.environ.get("L1"))


def sum_powers(x: NDArray[Any]) -> NDArray[np.float64]:
    """Return the sum of an array's magnitudes, and the sum of their squares."""
    flat, sums = x.ravel("K"), np.zeros(2)
    with np.errstate(over="ignore"):
        for begin in range(0, flat.size, _CHUNK):
            part = np.abs(flat[begin : begin + _CHUNK], dtype=np.float64)
            sums += part.sum() * _L1, np.einsum("i,i", part, part)
    return sums


def find_scale(
    limit: NDArray[np.float64],
    decoded: NDArray[Any],
    room: tuple[NDArray[Any], NDArray[Any]] | None = None,
) -> float:
    """Return the largest factor, up to 1, with which an update stays within a limit.

    Parameters
    ----------
    limit : ndarray
        The largest allowed result of `sum_powers`.
    decoded : ndarray
        The update before it is multiplied.
    room : tuple of ndarray, optional
        The lowest and the highest change of each entry, if the server clamps the array
        to a range that some entries are outside of. These move whatever the factor.
    """
    allowed = (1.0 + _TOLERANCE) * limit
    whole = sum_powers(decoded)

    def is_too_long(level: int) -> bool:
        scale = level / _LEVELS
        if room is None:
            return bool((whole * (scale, scale**2) > allowed).any())
        return bool((sum_powers(np.clip(scale * decoded, *room)) > allowed).any())

    if not is_too_long(_LEVELS):
        return 1.0
    return bisect_left(range(1, _LEVELS), True, key=is_too_long) / _LEVELS
