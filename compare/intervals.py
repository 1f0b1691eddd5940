"""The uncertainty of a mean over seeds, for both commands."""

import math
from collections.abc import Sequence
from statistics import stdev

#: The 97.5% quantiles of Student's t, by the least number of seeds that they apply to.
_QUANTILES = {
    **{2: 12.71, 3: 4.30, 4: 3.18, 5: 2.78, 6: 2.57, 7: 2.45, 8: 2.36, 9: 2.31},
    **{10: 2.26, 12: 2.20, 15: 2.14, 20: 2.09, 30: 2.05, 60: 2.00},
}


def compute_standard_error(values: Sequence[float]) -> float:
    """Return the standard error of the mean of two or more values."""
    if not all(map(math.isfinite, values)):
        return math.nan
    return stdev(values) / math.sqrt(len(values))


def compute_margin(spread: float, num_seeds: int) -> float:
    """Return half of a mean's 95% confidence interval, from a standard deviation."""
    quantile = min(value for count, value in _QUANTILES.items() if count <= num_seeds)
    return quantile * spread / math.sqrt(num_seeds)
