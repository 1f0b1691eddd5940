"""Lloyd-Max quantizer: the minimum-MSE levels for the standard normal distribution.

Each level is the centroid of the values nearest to it (S. Lloyd, "Least squares
quantization in PCM", 1957, IEEE Trans. Inf. Theory 1982; J. Max, "Quantizing for
minimum distortion", IRE Trans. Inf. Theory 1960). For a log-concave density, this set
of levels is unique (P. Fleischer, 1964).
"""

import math
from decimal import Context, Decimal, localcontext
from functools import lru_cache
from itertools import pairwise

import torch
from torch import Tensor

#: Newton's method converges to machine precision in five steps, for 2 to 1024 levels.
_STEPS = 8
#: Levels are rounded to multiples of this.
_GRID = 2.0**-32


@lru_cache(maxsize=512)
def normal_levels(count: int) -> Tensor:
    """Return ``count`` ascending float64 levels for the standard normal distribution.

    Solves Lloyd's fixed point ``c = centroids(c)`` by Newton's method, starting from
    evenly spaced quantiles of N(0, 3), the asymptotic density of the optimal levels (P.
    Panter, W. Dite, 1951). The levels are exactly symmetric about zero.

    Parameters
    ----------
    count : int
        At least 1. The first call takes cubic time in ``count``: 30 ms for 256.

    Returns
    -------
    Tensor
        Shape (count,), on the CPU. The tensor is cached, so do not modify it.
    """
    shares = (torch.arange(count, dtype=torch.float64) + 0.5) / count
    levels: Tensor = math.sqrt(3.0) * torch.special.ndtri(shares)
    for _ in range(_STEPS):
        miss, slope = _centroid_residual(levels)
        levels = levels - torch.linalg.solve(slope, miss)
        levels = (levels - levels.flip(0)) / 2.0
    # The solution amplifies the last bits of exp and erf, which depend on the machine.
    levels = levels - torch.linalg.solve(slope, _compute_precise_residual(levels))
    return (levels / _GRID).round_().add_(0.0) * _GRID  # without a negative zero


def _compute_precise_residual(levels: Tensor) -> Tensor:
    """Return the levels minus their centroids, computed with 40 decimal digits."""
    with localcontext(Context(prec=40)):
        points = [Decimal(x) for x in levels.tolist()]
        end = Decimal(14)  # the density is below 1e-42 from here on
        edges = [-end, *((a + b) / 2 for a, b in pairwise(points)), end]
        cells = pairwise(map(_integrate_density, edges))
        centroids = [(high[1] - low[1]) / (high[0] - low[0]) for low, high in cells]
        misses = [float(x - c) for x, c in zip(points, centroids, strict=True)]
    return levels.new_tensor(misses)


def _integrate_density(x: Decimal) -> tuple[Decimal, Decimal]:
    """Return antiderivatives of ``exp(-x^2 / 2)`` and of ``x exp(-x^2 / 2)``."""
    total = term = x
    divisor = 1
    while total + term != total:
        divisor += 2
        term *= x * x / divisor
        total += term
    density = (-x * x / 2).exp()
    return density * total, -density


def _centroid_residual(levels: Tensor) -> tuple[Tensor, Tensor]:
    """Return each level minus its cell's centroid, (n,), and the Jacobian, (n, n)."""
    ends = torch.tensor([math.inf], dtype=levels.dtype)
    bounds = torch.cat((-ends, (levels[1:] + levels[:-1]) / 2.0, ends))  # (n + 1,)
    density = torch.exp(-bounds.square() / 2.0) / math.sqrt(2.0 * math.pi)
    mass = torch.special.ndtr(bounds).diff()
    mean = -density.diff() / mass
    # The derivative of a centroid with respect to a boundary is (density / mass) times
    # their distance. The outer boundaries are fixed.
    inner = bounds[1:-1]
    left = density[1:-1] * (mean[1:] - inner) / mass[1:]
    right = density[1:-1] * (inner - mean[:-1]) / mass[:-1]
    zero = torch.zeros(1, dtype=levels.dtype)
    own = torch.cat((zero, left)) + torch.cat((right, zero))
    slope = torch.diag(1.0 - own / 2.0)
    slope -= torch.diag(left / 2.0, -1) + torch.diag(right / 2.0, 1)
    return levels - mean, slope
