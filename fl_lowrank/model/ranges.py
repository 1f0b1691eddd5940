"""Detection of the ranges to which clients clamp arrays, as by ``w.clamp_(min=0)``.

The mean of the clients' arrays lies within such a range too, and operations such as
`sqrt` or `multinomial` rely on that. A compressed update can overshoot a bound, so the
server clamps the decoded arrays to the ranges that the clients report.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

#: Lower and upper bound; infinite where there is none.
type Range = tuple[float, float]

UNBOUNDED: Range = (-math.inf, math.inf)
_SAMPLED = 4096  # values that are enough to rule out a bound in most arrays
_MAX_DECAY = 1e-3  # of a weight in one round; far below the error of a first message


def detect_clamp_range(x: NDArray[Any], before: NDArray[Any] | None = None) -> Range:
    """Return the range to which an array was clamped, or `UNBOUNDED`.

    Unclamped trained values hardly ever equal 0 or repeat their minimum or maximum.
    The values of a quantized model do repeat them. So if ``before``, the array before
    training, is given, a bound other than 0 counts only if training has moved a value
    onto that bound.
    """
    if not x.size:
        return UNBOUNDED
    return -_find_bound(x, before, np.min, 1.0), _find_bound(x, before, np.max, -1.0)


def _find_bound(
    x: NDArray[Any],
    before: NDArray[Any] | None,
    extreme: Callable[[NDArray[Any]], Any],
    side: float,
) -> float:
    """Return one bound of the range, times ``-side``; infinity if there is none."""
    part = x.reshape(-1)[:: max(x.size // _SAMPLED, 1)]
    bound = extreme(part)
    if side * bound < 0.0 and np.count_nonzero(part == bound) == 1:  # most arrays
        return math.inf
    bound = extreme(x)
    if bound != 0.0:
        at_bound = x == bound
        if np.count_nonzero(at_bound) < 2:
            return math.inf
        if before is not None and _has_only_decayed(before[at_bound], bound):
            return math.inf
    return -side * float(bound)


def _has_only_decayed(before: NDArray[Any], value: float) -> bool:
    """Return whether entries that now share a value were equal, and hardly larger.

    Without a gradient, weight decay keeps the equal entries of a quantized model equal.
    """
    if not (before == before[0]).all():
        return False
    old, new = float(before[0]), float(value)
    return old == new or 1.0 < old / new <= 1.0 + _MAX_DECAY


def enclosing_range(ranges: Iterable[Range]) -> Range:
    """Return the smallest range that contains all given ranges."""
    lows, highs = zip(*ranges, strict=True)
    return min(lows), max(highs)
