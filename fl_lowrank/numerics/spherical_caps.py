"""The probability and the mean cosine of a spherical cap, in any dimension.

References
----------
W. H. Press et al., "Numerical Recipes", section 6.4 (the continued fraction of the
incomplete beta function).
"""

import math
from functools import lru_cache

from ..errors import SettingError

_LN2 = math.log(2.0)
_FRACTION_STEPS = 10_000
_FRACTION_FLOOR = 1e-300


def check_error(who: str, alpha: float) -> None:
    """Raise `SettingError` unless the relative squared error is in (0, 1)."""
    if not 0.0 < alpha < 1.0:
        msg = f"{who}: expected a relative squared error in (0, 1), found {alpha}"
        raise SettingError(msg)


@lru_cache
def log_cap_probability(d: int, alpha: float) -> float:
    """Natural logarithm of the probability P that a direction lies in a cap.

    ``P(alpha, d) = I_alpha((d - 1) / 2, 1 / 2) / 2`` is the chance that a uniform
    direction in ``d >= 2`` dimensions has a cosine of at least ``sqrt(1 - alpha)``
    with a given one; in one dimension it is 1/2.
    """
    check_error("log_cap_probability", alpha)
    if d < 1:
        msg = f"log_cap_probability: expected at least one dimension, found {d}"
        raise SettingError(msg)
    if d == 1:
        return -_LN2
    return log_beta_inc((d - 1) / 2.0, 0.5, alpha) - _LN2


def cap_mean_cosine(d: int, alpha: float) -> float:
    """Mean cosine of a uniform direction inside the cap of `log_cap_probability`.

    The density of a cosine t is proportional to ``(1 - t^2)^((d - 3) / 2)``, so the
    integral of t over the cap is elementary.
    """
    log_p = log_cap_probability(d, alpha)
    if d == 1:
        return 1.0
    log_density = math.lgamma(d / 2.0) - math.lgamma((d - 1) / 2.0)
    log_density -= 0.5 * math.log(math.pi)
    log_moment = log_density + 0.5 * (d - 1) * math.log(alpha) - math.log(d - 1)
    return math.exp(log_moment - log_p)


def log_beta_inc(a: float, b: float, x: float) -> float:
    """Natural logarithm of the regularised incomplete beta function I_x(a, b).

    Evaluated by its continued fraction, on the side where that converges quickly. Only
    the logarithm is computed, so the function works far below the smallest float.
    """
    if not (a > 0.0 and b > 0.0 and 0.0 < x < 1.0):
        msg = f"log_beta_inc: expected a, b > 0 and 0 < x < 1, found {a}, {b}, {x}"
        raise SettingError(msg)
    if x > (a + 1.0) / (a + b + 2.0):
        return math.log1p(-math.exp(_log_beta_tail(b, a, 1.0 - x)))
    return _log_beta_tail(a, b, x)


def _log_beta_tail(a: float, b: float, x: float) -> float:
    """``log I_x(a, b)`` by Lentz's algorithm, for x below about its mean."""
    log_front = a * math.log(x) + b * math.log1p(-x) - math.log(a)
    log_front += math.lgamma(a + b) - math.lgamma(a) - math.lgamma(b)
    c, d = 1.0, 1.0 / _away_from_zero(1.0 - (a + b) * x / (a + 1.0))
    value = d
    for m in range(1, _FRACTION_STEPS):
        even = m * (b - m) * x / ((a + 2 * m - 1.0) * (a + 2 * m))
        odd = -(a + m) * (a + b + m) * x / ((a + 2 * m) * (a + 2 * m + 1.0))
        for term in (even, odd):
            d = 1.0 / _away_from_zero(1.0 + term * d)
            c = _away_from_zero(1.0 + term / c)
            value *= c * d
        if abs(c * d - 1.0) < 1e-15:
            break
    return log_front + math.log(value)


def _away_from_zero(value: float) -> float:
    """Keep a denominator away from zero, as Lentz's algorithm needs."""
    return value if abs(value) > _FRACTION_FLOOR else _FRACTION_FLOOR
