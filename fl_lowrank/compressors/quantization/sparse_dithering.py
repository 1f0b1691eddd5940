"""Sparse dithering: uniform quantization of the unit vector, mostly to zeros.

With ``x = |x| u`` in dimension d and ``h = sqrt(nu / d)``, the levels for ``|u_i|`` are
0, 2h, 4h, ... `SparseDithering` rounds to the nearest level. `SparseDitheringUnbiased`
uses ``h = sqrt(omega / d)`` and rounds stochastically, without bias.

Wire cost: one 32-bit scale (64-bit for float64), plus the order-0 entropy of the signed
levels. For Gaussian data, this is 2.73 bits per entry at nu = 0.1 and 2.16 at omega =
0.25. The paper's code takes at most ``30 + log2 d + 3.35 d`` bits and, in expectation,
``30 + log2 d + (log2 3 + 1 / (2 sqrt omega)) d`` bits, respectively.

References
----------
A. Albasyoni, M. Safaryan, L. Condat, P. Richtarik, "Optimal Gradient Compression for
Distributed and Federated Learning", 2020, arXiv 2010.03246, sparse dithering.

Differences: the levels are entropy coded together, instead of an enumerative code for
the support and unary codes for the levels. The deterministic form sends the
least-squares scale ``<x, k> / |k|^2`` for the levels k. Its error is never larger than
with the scale ``2 h |x|``, and inputs of constant magnitude are reconstructed exactly.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import allocate, working_dtype
from ...numerics.partial_sums import Addend
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Contractive,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
    Unbiased,
    check_input,
)
from ..common import build_payload, cast_and_clip, check_peak_overflow, require_valid
from .rounding import PeakNormalized, nearest_levels, to_levels

LEVELS = Kind(5, "levels", ("scale", "levels"), (Coding.RAW, Coding.SYMBOLS))

#: Smaller errors would be lost to floating-point rounding.
MIN_ERROR = 1e-6


def levels_payload(x: Tensor, scale: float, levels: Tensor) -> Payload:
    """Build the payload of a tensor that equals ``scale`` times the levels."""
    return build_payload(LEVELS, x, scale=scale_tensor(x, scale), levels=levels)


def scale_tensor(x: Tensor, scale: float) -> Tensor:
    """Return the scale as a one-element tensor in the dtype in which it is sent."""
    dtype = working_dtype(x.dtype)
    if 0.0 < scale < torch.finfo(dtype).tiny:
        dtype = torch.float64  # a subnormal float32 has too little precision
    return torch.tensor([scale], dtype=dtype)


def _dequantizer(payload: Payload) -> Callable[[Tensor], Tensor]:
    """Validate a payload, and return the function that maps levels to values."""
    scale, count = payload.tensor("scale"), payload.count("levels")
    require_valid(scale.numel() == 1 and scale.is_floating_point(), payload, "no scale")
    require_valid(count == payload.numel, payload, f"{count} levels")
    factor = float(scale)
    return lambda k: cast_and_clip(
        payload, allocate(k.shape, scale.dtype, k.device).copy_(k).mul_(factor)
    )


@dataclass(frozen=True)
class SparseDithering(Compressor):
    """Sparse dithering: round to the nearest multiple of ``2 |x| sqrt(nu / d)``.

    Guarantee: ``Contractive(1 - nu)``, for every input in every message, since each
    entry has an error of at most ``h |x|``. Wire cost: see the module docstring.

    Parameters
    ----------
    nu : float
        Bound on the relative squared error, in [1e-6, 1). At 0.1, the paper's choice,
        the code length is closest to the lower bound.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(SparseDithering(nu=0.5), x)
    tensor([2.5000, 0.0000, 0.0000, 2.5000])
    """

    name: ClassVar[str] = "sparse_dithering"
    example_specs: ClassVar[tuple[str, ...]] = (
        "sparse_dithering(nu=0.1)",
        "sparse_dithering(nu=0.01)",
        "sparse_dithering(nu=0.4)",
    )
    kind: ClassVar[Kind] = LEVELS

    nu: float = 0.1

    def __post_init__(self) -> None:
        if not MIN_ERROR <= self.nu < 1.0:
            msg = (
                f"{self.name}: expected nu in (0, 1) and at least {MIN_ERROR}, "
                f"found {self.nu}; try nu=0.1"
            )
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the error bound nu (Albasyoni et al., 2020)."""
        del shape
        return Contractive(1.0 - self.nu)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round to levels, then compute the least-squares scale."""
        del rng
        scaled = PeakNormalized.of(check_input(self.name, x))
        reach = 1.5 * (1.0 + math.sqrt(self.nu))  # largest output relative to the peak
        check_peak_overflow(self.name, scaled.peak, working_dtype(x.dtype), reach)
        step = 2.0 * math.sqrt(self.nu) * scaled.rms
        rounded = nearest_levels(scaled, step)
        scale = step * rounded.gain * scaled.peak
        return levels_payload(x, scale, rounded.levels), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply the levels by the scale."""
        return payload.mapped("levels", _dequantizer(payload)).reshape(payload.shape)

    @classmethod
    def addend(cls, payload: Payload) -> Addend:
        """Return a term that keeps the levels packed until they are accumulated."""
        return payload.coded("levels", _dequantizer(payload))


@dataclass(frozen=True)
class SparseDitheringUnbiased(Compressor):
    """Round stochastically to multiples of ``2 |x| sqrt(omega / d)``, without bias.

    Guarantee: ``Unbiased(1 + omega)``. This is equivalent to QSGD (Alistarh et al.,
    2017) with ``s = sqrt(d / omega) / 2`` levels. Wire cost: see the module docstring.

    Parameters
    ----------
    omega : float
        Bound on the relative variance, at least 1e-6. The paper uses 0.25.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(SparseDitheringUnbiased(), x)
    tensor([ 3.7749, -1.8875,  0.0000,  1.8875])
    """

    name: ClassVar[str] = "sparse_dithering_unbiased"
    example_specs: ClassVar[tuple[str, ...]] = (
        "sparse_dithering_unbiased(omega=0.25)",
        "sparse_dithering_unbiased(omega=0.05)",
    )

    omega: float = 0.25

    def __post_init__(self) -> None:
        if not MIN_ERROR <= self.omega < math.inf:
            msg = (
                f"{self.name}: expected omega > 0 and at least {MIN_ERROR}, found "
                f"{self.omega}; try omega=0.25"
            )
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Bound each entry's variance by step^2 / 4 (Albasyoni et al., 2020)."""
        del shape
        return Unbiased(1.0 + self.omega)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round each entry stochastically, without bias."""
        scaled = PeakNormalized.of(check_input(self.name, x))
        check_peak_overflow(
            self.name, scaled.peak, x.dtype, 1.0 + 2.0 * math.sqrt(self.omega)
        )
        step = 2.0 * math.sqrt(self.omega) * scaled.rms

        def at_random(q: Tensor, block: slice) -> Tensor:
            draws = rng.uniform(q.numel(), q.device, block.start)
            size = q.abs()
            lower = size.floor()
            up = size.sub_(lower).sub_(draws).ceil_()  # 1 if draw < fractional part
            return lower.add_(up).mul_(q.sign_())

        levels = to_levels(scaled, step, at_random)
        return levels_payload(x, step * scaled.peak, levels), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply the levels by the scale."""
        return SparseDithering.decode(payload)
