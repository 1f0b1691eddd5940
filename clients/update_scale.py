"""Finds the factor that keeps an array's decoded update within the client's own.

An app may clip its update in the L1 or L2 norm, as a whole or array by array, and
differential privacy relies on that bound. The residual or the compressor can lengthen
the update, so the server multiplies what it decodes by this factor; see
`Manifest.scales`.
"""

from bisect import bisect_left
from typing import Any

import numpy as np
from numpy.typing import NDArray

#: The factors below 1, with few digits to keep the manifest short. They are denser near
#: 1, because a converging run has no later update that is long enough to deliver a cut.
_FACTORS = (
    *(k / 1000 for k in range(1000)),
    *((n - k) / n for n in (10**4, 10**5, 10**6) for k in range(9, 0, -1)),
)
#: A norm may exceed its limit by this fraction, which rounding explains.
_TOLERANCE = 1e-6
_CHUNK = 1 << 16  # entries whose float64 copy fits the CPU cache


def sum_powers(x: NDArray[Any]) -> NDArray[np.float64]:
    """Return the sum of an array's magnitudes, and the sum of their squares."""
    flat, sums = x.ravel("K"), np.zeros(2)
    with np.errstate(over="ignore"):
        for begin in range(0, flat.size, _CHUNK):
            part = np.abs(flat[begin : begin + _CHUNK], dtype=np.float64)
            sums += part.sum(), np.einsum("i,i", part, part)
    return sums


def find_scale(
    limit: NDArray[np.float64], decoded: NDArray[Any], least: NDArray[Any] | None = None
) -> float:
    """Return the largest factor, up to 1, with which an update stays within a limit.

    Parameters
    ----------
    limit : ndarray
        The largest allowed result of `sum_powers`.
    decoded : ndarray
        The update before it is multiplied.
    least : ndarray, optional
        How far each entry moves whatever the factor, because the server clamps it.
    """
    allowed = (1.0 + _TOLERANCE) * limit
    whole = sum_powers(decoded)

    def is_too_long(scale: float) -> bool:
        if least is None:
            return bool((whole * (scale, scale**2) > allowed).any())
        moves = np.maximum(scale * abs(decoded), least)
        return bool((sum_powers(moves) > allowed).any())

    if not is_too_long(1.0):
        return 1.0
    return _FACTORS[bisect_left(_FACTORS, True, lo=1, key=is_too_long) - 1]
