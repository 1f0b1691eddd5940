"""Subtractive dither: quantization whose error is independent of the input.

Let ``q = x / (s rms(x))``, where ``rms(x) = |x| / sqrt d`` and s is the relative step.
The encoder and the decoder generate the same noise u, uniform in [-1/2, 1/2]. The
encoder sends ``k = round(q + u)``, and the decoder computes ``k - u = q + e``, where e
is uniform in [-1/2, 1/2] for any x. So ``E|C(x) - x|^2 / |x|^2`` is exactly
``s^2 / 12`` (`DitherUnbiased`). Multiplying by the Wiener factor ``1 / (1 + s^2 / 12)``
reduces this to ``1 / (1 + 12 / s^2)``, the minimum over all factors (`Dither`).

The decoder knows u, so ideally k costs only its conditional entropy given u. This
implementation uses only the sign of u: levels tend to have that sign, so k is coded as
``sign(u) k``, unless that costs more.

Wire cost of `Dither` for Gaussian data, relative to the bound of ``log2(1 / nmse) / 2``
bits per entry: 1.09 times at nmse = 0.02, 1.12 at 0.05, 1.16 at 0.1, 1.25 at 0.2 and
1.49 at 0.4, plus a 9-byte seed. At the last two targets, `Ecsq` costs less.

References
----------
L. G. Roberts, "Picture coding using pseudo-random noise", IRE Transactions on
Information Theory, 1962. L. Schuchman, "Dither signals and their effect on quantization
noise", IEEE Transactions on Communication Technology, 1964. R. Zamir, M. Feder, "On
universal quantization by randomized uniform/lattice quantizers", IEEE Transactions on
Information Theory, 1992: entropy coding given the dither, and the rate.

Differences: the entropy coder conditions on one of the 32 random bits of u.
Conditioning on all of them would give the factors 1.09, 1.12, 1.15, 1.22 and 1.38.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from ...numerics.entries import working_dtype
from ...rng import Rng
from ...types import (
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
from ..common import check_peak_overflow
from .dither_payload import DITHERED, decode_dithered, encode_dithered
from .ecsq import LARGEST_STEP, check_step
from .rounding import PeakNormalized


@dataclass(frozen=True)
class Dither(Compressor):
    """Subtractive dither, scaled by the Wiener factor to minimize the error.

    Guarantee: ``Contractive(1 - nmse)``, or ``Contractive(1 / (1 + step^2 / 12))``, in
    expectation. The expected error equals this bound for every tensor, so no step
    search is needed. Wire cost: see the module docstring.

    Parameters
    ----------
    step : float, optional
        Quantization step relative to the tensor's root mean square, in [0.002, 1000].
    nmse : float, optional
        Target normalized squared error (NMSE), in [1e-6, 1), instead of ``step``, which
        is then ``sqrt(12 nmse / (1 - nmse))``.

    Raises
    ------
    InputError
        If an entry is within a factor of two of the largest value in working precision.

    Examples
    --------
    >>> import torch
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Dither(nmse=0.1), x)
    tensor([ 2.8587, -1.7123,  0.4553,  1.5463])
    """

    name: ClassVar[str] = "dither"
    example_specs: ClassVar[tuple[str, ...]] = ("dither(nmse=0.1)", "dither(nmse=0.01)")
    kind: ClassVar[Kind] = DITHERED

    step: float | None = None
    nmse: float | None = None

    def __post_init__(self) -> None:
        check_step(self.name, self.step, self.nmse, 1.0)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound for shrunk uniform noise (Zamir and Feder, 1992)."""
        del shape
        return Contractive(1.0 / (1.0 + self.variance))

    @property
    def variance(self) -> float:
        """Error variance before shrinking, relative to the tensor's mean square."""
        if self.nmse is not None:
            return min(self.nmse / (1.0 - self.nmse), LARGEST_STEP**2 / 12.0)
        assert self.step is not None
        return self.step**2 / 12.0

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Quantize with dither noise, and send the seed of the noise."""
        scaled = PeakNormalized.of(check_input(self.name, x))
        # Only the scale, at most sqrt 3 times the peak, must fit; decoded values are
        # clipped.
        check_peak_overflow(self.name, scaled.peak, working_dtype(x.dtype), 2.0)
        step, factor = math.sqrt(12.0 * self.variance), 1.0 / (1.0 + self.variance)
        return encode_dithered(scaled, x, step, factor, rng), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Subtract the noise and scale."""
        return decode_dithered(payload)


@dataclass(frozen=True)
class DitherUnbiased(Compressor):
    """Unbiased subtractive dither: the error is uniform and independent of x.

    Guarantee: ``Unbiased(1 + nmse)``, or ``Unbiased(1 + step^2 / 12)``, attained by
    every tensor. Wire cost: see the module docstring. At the cost for which `Dither`
    has the error nmse, this compressor has the error ``nmse / (1 - nmse)``.

    Parameters
    ----------
    step : float, optional
        Quantization step relative to the tensor's root mean square, in [0.002, 1000].
    nmse : float, optional
        Relative variance, in [1e-6, 80000), instead of ``step``, which is then
        ``sqrt(12 nmse)``.

    Raises
    ------
    InputError
        If an entry plus one quantization step could overflow the dtype.

    Examples
    --------
    >>> import torch
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(DitherUnbiased(nmse=0.1), x)
    tensor([ 3.0133, -1.8049,  0.4799,  1.6300])
    """

    name: ClassVar[str] = "dither_unbiased"
    example_specs: ClassVar[tuple[str, ...]] = ("dither_unbiased(nmse=0.1)",)

    step: float | None = None
    nmse: float | None = None

    def __post_init__(self) -> None:
        check_step(self.name, self.step, self.nmse, 80_000.0)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the variance of uniform noise (Schuchman, 1964)."""
        del shape
        return Unbiased(1.0 + self.variance)

    @property
    def variance(self) -> float:
        """Error variance relative to the tensor's mean square."""
        if self.nmse is not None:
            return self.nmse
        assert self.step is not None
        return self.step**2 / 12.0

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Quantize with dither noise, and send the seed of the noise."""
        scaled = PeakNormalized.of(check_input(self.name, x))
        step = math.sqrt(12.0 * self.variance)
        check_peak_overflow(self.name, scaled.peak, x.dtype, 1.0 + step)
        return encode_dithered(scaled, x, step, 1.0, rng), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Subtract the noise and scale."""
        return decode_dithered(payload)
