"""Random access to uniform random directions, bit-identical on every device.

The encoder and the decoder both generate the directions, and with error feedback the
encoder must know exactly what the decoder reconstructs. This module therefore uses only
integer arithmetic and float64 addition, multiplication and division, each as a separate
kernel, whose results IEEE 754 defines exactly. Logarithm, sine and square root are
built from these operations, because library implementations differ between devices in
the last bits (torch.sqrt on a CPU by up to two units in the last place).

Normal variates are generated from 32-bit draws by the Box-Muller method (1958) and
rounded to multiples of 2^-20, so their squares sum exactly in any order. A direction is
a vector of such variates divided by its norm. The polynomial approximations have an
error of 1e-9, far below that grid.
"""

import math

import torch
from torch import Tensor

from ...rng import Rng

#: The squares of this many normal variates sum to less than 2^53 grid units.
MAX_DIMENSIONS = 64
_GRID = 2.0**20
_SINE = [(-1.0) ** k / math.factorial(2 * k + 1) for k in range(6)]
_COSINE = [(-1.0) ** k / math.factorial(2 * k) for k in range(7)]
_POWERS = torch.tensor(
    [2.0**e for e in range(-40, 41)], dtype=torch.float64, device="cpu"
)
_LOG_2 = 0.6931471805599453
_ATANH = [1.0 / (2 * k + 1) for k in range(7)]


def counters_per_direction(dimensions: int) -> int:
    """Return the RNG counters used per direction: two per pair of normal variates."""
    return dimensions + dimensions % 2


def directions_from(rng: Rng, start: int, count: int, like: Tensor) -> Tensor:
    """Generate ``count`` directions from index ``start``, as (count, m) float64.

    ``like`` determines the device, and its last dimension is m.
    """
    width = counters_per_direction(like.shape[-1])
    bits = rng.bits32(count * width, like.device, start * width)
    return _directions(bits.reshape(count, width), like.shape[-1])


def directions_at(rng: Rng, numbers: Tensor, dimensions: int) -> Tensor:
    """Generate the directions with the given int64 indices (n,), as (n, m) float64."""
    width = counters_per_direction(dimensions)
    counters = numbers[:, None] * width + torch.arange(width, device=numbers.device)
    return _directions(rng.bits32_at(counters), dimensions)


def _directions(bits: Tensor, dimensions: int) -> Tensor:
    """Convert (n, width) random 32-bit words, radii then angles, to directions."""
    half = bits.shape[1] // 2
    unsigned = bits[:, :half].to(torch.int64) & 0xFFFFFFFF
    uniform = (unsigned.to(torch.float64) + 0.5) * 2.0**-32
    radius = _sqrt(_log(uniform) * -2.0)
    # Evaluate the polynomials at a quarter of the angle, where they converge quickly,
    # then apply the double-angle formulas twice.
    angle = bits[:, half:].to(torch.float64) * (math.pi / 2.0**33)
    square = angle * angle
    sine, cosine = angle * _polynomial(_SINE, square), _polynomial(_COSINE, square)
    for _ in range(2):
        sine, cosine = (
            sine * cosine * 2.0,
            (cosine - sine) * (cosine + sine),
        )
    normal = torch.cat((radius * cosine, radius * sine), dim=1)[:, :dimensions]
    units = torch.round(normal * _GRID)
    return units / _sqrt((units * units).sum(dim=1, keepdim=True))


def _log(x: Tensor) -> Tensor:
    """Return the natural logarithm of float64 values in (0, 1)."""
    mantissa, exponent = torch.frexp(x)
    low = mantissa < math.sqrt(0.5)
    mantissa = torch.where(low, mantissa * 2.0, mantissa)
    exponent = exponent - low.to(exponent.dtype)
    ratio = (mantissa - 1.0) / (mantissa + 1.0)
    series = ratio * _polynomial(_ATANH, ratio * ratio) * 2.0
    return exponent.to(torch.float64) * _LOG_2 + series


def _sqrt(x: Tensor) -> Tensor:
    """Return the square root of values in [2^-80, 2^80), by Newton's method."""
    mantissa, exponent = torch.frexp(x)
    odd = exponent & 1
    mantissa = mantissa * (odd + 1)  # in [0.5, 2)
    root = (mantissa + 1.0) * 0.5
    for _ in range(4):  # relative errors of 6e-2, 2e-3, 2e-6, 1e-12, none
        root = (root + mantissa / root) * 0.5
    scale = _POWERS.to(x.device)[(exponent - odd) // 2 + 40]
    return root * scale


def _polynomial(coefficients: list[float], x: Tensor) -> Tensor:
    """Evaluate by Horner's rule, with separate multiplications and additions."""
    out = torch.full_like(x, coefficients[-1])
    for coefficient in reversed(coefficients[:-1]):
        out.mul_(x).add_(coefficient)
    return out
