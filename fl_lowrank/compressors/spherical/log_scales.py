"""Logarithmic quantization of scales to powers of ``2^(1/L)``, device-independent.

The integer level l represents ``2^(l / L)``; see `powers_of_two`.
"""

import math

import torch
from torch import Tensor

from ...numerics.entries import powers_of_two, roots_of_two

#: Allowed values of L, the number of levels per octave.
STEPS = (1, 2, 4, 8, 16)


def spread(steps: int) -> float:
    """Return the maximum relative error of rounding a scale to the nearest level."""
    root = math.exp2(1.0 / steps)
    return (root - 1.0) / (root + 1.0)


def relative_variance(steps: int) -> float:
    """Return the maximum relative variance of rounding a scale stochastically."""
    root = math.exp2(1.0 / steps)
    return (root - 1.0) ** 2 / (4.0 * root)


def highest_level(steps: int) -> int:
    """Return the largest level that float64 can represent."""
    return 1024 * steps - 1


def round_to_nearest_level(scales: Tensor, steps: int) -> Tensor:
    """Return the int64 levels nearest to positive float64 scales."""
    lower, low, high = _neighbours(scales, steps)
    return lower + (scales >= 0.5 * (low + high)).to(torch.int64)


def round_stochastically(scales: Tensor, steps: int, draws: Tensor) -> Tensor:
    """Round each scale stochastically, without bias, to an adjacent level.

    ``draws`` are uniform in [0, 1).
    """
    lower, low, high = _neighbours(scales, steps)
    return lower + (draws * (high - low) < scales - low).to(torch.int64)


def _neighbours(scales: Tensor, steps: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return the level at or below each scale, its value, and the next value up."""
    mantissa, exponent = torch.frexp(scales)
    table = roots_of_two(steps).to(scales.device)
    part = torch.searchsorted(table, 2.0 * mantissa, right=True) - 1
    lower = (exponent.to(torch.int64) - 1) * steps + part
    return lower, powers_of_two(lower, steps), powers_of_two(lower + 1, steps)
