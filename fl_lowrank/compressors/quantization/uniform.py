"""Blockwise uniform (absmax) quantization, deterministic or stochastic.

With b bits there are ``s = 2^(b-1) - 1`` levels on each side of zero, and zero is also
a level (mid-tread). The step is the block's largest magnitude divided by s. With 1 bit,
an entry is sent as its sign, and decodes to plus or minus a shared magnitude.

Wire cost: at most b bits per entry, since the levels are entropy coded, plus 16 bits
per block for the scale. For Gaussian data in blocks of 256, this is 7.44 + 0.06 bits
per entry at b = 8, and 3.28 + 0.06 at b = 4.

References
----------
A. Beznosikov et al., "On Biased Compression for Distributed Learning", JMLR 2023, arXiv
2002.12410 (general rounding, biased and unbiased); T. Dettmers, M. Lewis, S. Shleifer,
L. Zettlemoyer, "8-bit Optimizers via Block-wise Quantization", ICLR 2022, arXiv
2110.02861 (blocks). The bounds in `Uniform` and `UniformStochastic` are derived in this
package; both are tight.

Differences: levels are entropy coded; scales are float16, rounded up before the
levels are chosen, so that no entry lies beyond level s.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import narrowest_int_dtype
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
)
from .block_scales import (
    BLOCKS,
    BlockedVector,
    Piece,
    Scales,
    block_length,
    check_block,
    check_rounding_overflow,
    choose_scales,
    decode_levels,
    level_payload,
    scale_slack,
)
from .sign import mean_signs, mean_signs_delta, random_signs, random_signs_zeta


def min_peak_steps(levels: int, slack: float) -> tuple[float, float]:
    """Return the minimum peak in steps after scale rounding, and its gap to s."""
    steps = levels / (1.0 + slack)
    return steps, min(levels - steps, 0.5)


def random_levels(x: BlockedVector, steps: Scales, most: int, rng: Rng) -> Tensor:
    """Round each entry stochastically, without bias, to an adjacent level.

    ``most`` is the largest level.
    """

    def at_random(signed: Tensor, piece: Piece) -> Tensor:
        draws = rng.uniform(signed.numel(), signed.device, piece.entries.start)
        size = signed.abs()
        lower = size.floor()
        up = draws.view(size.shape) < size.sub_(lower)
        return lower.add_(up).copysign_(signed)

    return x.quantize(steps, narrowest_int_dtype(most), at_random)


def random_absmax(
    who: str, x: Tensor, block: int | None, levels: int, rng: Rng
) -> Payload:
    """Quantize stochastically, with the step ``max |block| / levels`` per block."""
    blocked = BlockedVector.of(who, x, block)
    steps = choose_scales(blocked.tops / levels, up=True)
    check_rounding_overflow(who, blocked, steps)
    rounded = random_levels(blocked, steps, levels, rng)
    return level_payload(blocked, tuple(x.shape), steps, rounded)


def absmax_zeta(block: int | None, levels: int, shape: Shape) -> float:
    """Bound the second moment of `random_absmax`, relative to the squared norm.

    In units of one step, an entry u has variance ``f (1 - f)``, where f is its distance
    from the level below. Let a be the largest magnitude (s or slightly less) and v its
    variance. In the worst case all other entries share a value u below 1/2, and omega
    is the root of ``(a^2 omega - v) (1 + omega) = (m - 1) / 4``. Without rounding of
    the scale, that root is ``(sqrt(m - 1 + s^2) - s) / (2 s)``.
    """
    d = math.prod(shape)
    others = block_length(block, d) - 1
    a, off = min_peak_steps(levels, scale_slack(block, d))
    v = off * (1.0 - off)
    b = a**2 - v
    # Since b is positive, this form of the quadratic formula avoids cancellation.
    omega = 2.0 * (v + others / 4.0) / (b + math.sqrt(b**2 + a**2 * (4.0 * v + others)))
    return 1.0 + omega


@dataclass(frozen=True)
class _InBlocks(Compressor):
    """Base class that holds the parameters of both uniform quantizers."""

    bits: int = 8
    block: int = 256

    def __post_init__(self) -> None:
        if not 1 <= self.bits <= 16:
            msg = f"{self.name}: expected 1 to 16 bits, found {self.bits}; try bits=8"
            raise SettingError(msg)
        check_block(self.name, self.block)

    @property
    def levels(self) -> int:
        """Number of levels on each side of zero; 0 with one bit."""
        return (1 << (self.bits - 1)) - 1

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply levels by scales."""
        return decode_levels(payload)


@dataclass(frozen=True)
class Uniform(_InBlocks):
    """Blockwise uniform quantization with rounding to the nearest level.

    For the levels k of a block, the least-squares scale ``<x, k> / |k|^2`` is sent,
    which never gives a larger error than the original step. With 1 bit, the scale is
    the mean magnitude, and the compressor equals ``sign(block=...)``.

    Guarantee: ``Contractive(delta)`` with ``1 - delta = (m-1) / (4 s^2 + m - 1)`` for
    blocks of m entries, attained by one peak and m - 1 entries of half a step. float16
    scales widen this to ``(m - 1 + 4 e^2) / (4 a^2 + m - 1)``, where
    ``a = s / (1 + 2^-10)`` and ``e = min(s - a, 1/2)``. With 1 bit, the guarantee is
    ``Contractive(1 / m)``. Wire cost: see the module docstring.

    Parameters
    ----------
    bits : int
        Bits per entry before entropy coding, 1 to 16.
    block : int
        Number of entries that share a scale.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Uniform(bits=4), x)
    tensor([ 2.9684, -0.8481,  0.4241,  2.1203])
    """

    name: ClassVar[str] = "uniform"
    example_specs: ClassVar[tuple[str, ...]] = (
        "uniform(bits=8)",
        "uniform(bits=4)",
        "uniform(bits=2)",
    )
    kind: ClassVar[Kind] = BLOCKS

    def guarantee(self, shape: Shape) -> Guarantee:
        """Bound the error: entries other than the largest lose at most half a step."""
        if self.bits == 1:
            return Contractive(mean_signs_delta(self.block, shape))
        d = math.prod(shape)
        others = block_length(self.block, d) - 1
        a, off = min_peak_steps(self.levels, scale_slack(self.block, d))
        return Contractive((4.0 * a**2 - 4.0 * off**2) / (4.0 * a**2 + others))

    def mean_block(self, shape: Shape) -> int | None:
        """Return the length of a block, if only signs are sent."""
        return block_length(self.block, math.prod(shape)) if self.bits == 1 else None

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round to levels, then compute the least-squares scale of each block."""
        del rng
        if self.bits == 1:
            return mean_signs(self.name, x, self.block), state
        blocked = BlockedVector.of(self.name, x, self.block)
        steps = choose_scales(blocked.tops / self.levels, up=True)
        along, squares = torch.zeros_like(blocked.tops), torch.zeros_like(blocked.tops)

        def nearest(exact: Tensor, piece: Piece) -> Tensor:
            levels = exact.round()
            along[piece.blocks] += exact.mul_(levels).sum(1, dtype=torch.float64)
            squares[piece.blocks] += levels.square().sum(1, dtype=torch.float64)
            return levels

        levels = blocked.quantize(steps, narrowest_int_dtype(self.levels), nearest)
        ratio = along / torch.where(squares > 0.0, squares, 1.0)
        values = (steps.values * ratio).to(steps.values.dtype)
        scales = Scales(values, steps.exponent)
        return level_payload(blocked, tuple(x.shape), scales, levels), state


@dataclass(frozen=True)
class UniformStochastic(_InBlocks):
    """Blockwise uniform quantization with unbiased stochastic rounding.

    With 1 bit every entry becomes plus or minus the largest magnitude of its block.

    Guarantee: ``Unbiased(1 + omega)`` with ``omega = (sqrt(m - 1 + s^2) - s) / (2 s)``
    for blocks of m entries, attained by one peak and m - 1 equal, smaller entries.
    float16 scales widen this; see `absmax_zeta`. With 1 bit, the guarantee is
    ``Unbiased(m (1 + 2^-10)^2)``. Wire cost: see the module docstring.

    Parameters
    ----------
    bits : int
        Bits per entry before entropy coding, 1 to 16.
    block : int
        Number of entries that share a scale.

    Raises
    ------
    InputError
        If rounding the largest entry up to the next level would overflow the dtype.
        This happens only within 0.1% of the dtype's largest value.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(UniformStochastic(bits=4), x)
    tensor([ 3.0000, -0.8571,  0.4286,  2.1429])
    """

    name: ClassVar[str] = "uniform_stochastic"
    example_specs: ClassVar[tuple[str, ...]] = (
        "uniform_stochastic(bits=8)",
        "uniform_stochastic(bits=4)",
    )

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the variance bound derived in `absmax_zeta`."""
        if self.bits == 1:
            return Unbiased(random_signs_zeta(self.block, shape))
        return Unbiased(absmax_zeta(self.block, self.levels, shape))

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round each entry stochastically, without bias."""
        if self.bits == 1:
            return random_signs(self.name, x, self.block, rng), state
        payload = random_absmax(self.name, x, self.block, self.levels, rng)
        return payload, state
