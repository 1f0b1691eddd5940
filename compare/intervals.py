"""The uncertainty of a mean over seeds, for both commands."""

import math
from collections.abc import Sequence
from functools import cache
from statistics import stdev

import numpy as np

_CONFIDENCE = 0.95


def compute_standard_error(values: Sequence[float]) -> float:
    """Return the standard error of the mean of two or more values."""
    if not all(map(math.isfinite, values)):
        return math.nan
    return stdev(values) / math.sqrt(len(values))


def compute_margin(spread: float, num_seeds: int) -> float:
    """Return half of a mean's 95% confidence interval, from a standard deviation."""
    return _find_quantile(num_seeds - 1) * spread / math.sqrt(num_seeds)


@cache
def _find_quantile(freedom: int) -> float:
    """Return the 97.5% quantile of Student's t; ``compare`` does not depend on SciPy.

    With t = sqrt(freedom) * tan(angle), the density of the angle is proportional to
    cos(angle) ** (freedom - 1).
    """
    angles = np.linspace(0, math.pi / 2, 100_001)
    areas = np.cos((angles[:-1] + angles[1:]) / 2) ** (freedom - 1)
    shares = np.cumulative_sum(areas, include_initial=True) / areas.sum()
    return math.sqrt(freedom) * math.tan(np.interp(_CONFIDENCE, shares, angles))
