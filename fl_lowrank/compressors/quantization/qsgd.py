"""Stochastic quantization to uniform fractions of a norm: `Qsgd` and `TernGrad`.

References
----------
D. Alistarh, D. Grubic, J. Li, R. Tomioka, M. Vojnovic, "QSGD: Communication-Efficient
SGD via Gradient Quantization and Encoding", NeurIPS 2017, arXiv 1610.02132, section 3.
W. Wen, C. Xu, F. Yan, C. Wu, Y. Wang, Y. Chen, H. Li, "TernGrad: Ternary Gradients to
Reduce Communication in Distributed Deep Learning", NeurIPS 2017, arXiv 1705.07878.

Differences: the levels are entropy coded together, instead of with Elias codes (QSGD)
or two bits each (TernGrad). The variance bounds are tight, and smaller than the
published ones. TernGrad's gradient clipping at 2.5 standard deviations is omitted
because it is biased, and each tensor has a separate scale.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...rng import Rng
from ...types import Compressor, Guarantee, Payload, Shape, State, Unbiased
from .block_scales import (
    BlockedVector,
    block_length,
    check_block,
    check_rounding_overflow,
    choose_scales,
    decode_levels,
    level_payload,
    scale_slack,
)
from .uniform import absmax_zeta, random_absmax, random_levels

MAX_LEVELS = 1 << 16


@dataclass(frozen=True)
class Qsgd(Compressor):
    """QSGD: round stochastically to multiples of ``|x| / levels``.

    Guarantee: ``Unbiased(1 + omega)``, with ``omega = d / (4 s^2)`` for
    ``s >= sqrt(d) / 2`` and ``sqrt(d) / s - 1`` otherwise, attained by equal
    magnitudes. With blocks of m entries, m replaces d. (The paper states
    ``min(d / s^2, sqrt(d) / s)``.) The bound accounts for rounding the step up to
    float32 (2^-23) or float16 (2^-10). With ``s = sqrt(d / omega) / 2``, this is
    ``sparse_dithering_unbiased(omega=...)``.

    Wire cost: the entropy of the signed levels, plus a 32-bit scale (or 16 bits per
    block). For Gaussian data, this is 2.16 d bits at ``s = sqrt(d)`` and 1.41 d bits at
    ``s = sqrt(d) / 2``.

    Parameters
    ----------
    levels : int
        Number s of levels on each side of zero, at most 65,536.
    block : int, optional
        Number of entries that share a norm. Defaults to the entire tensor.

    Raises
    ------
    InputError
        If rounding an entry up to the next level would overflow the dtype.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Qsgd(levels=4), x)
    tensor([ 2.8312, -0.9437,  0.9437,  2.8312])
    """

    name: ClassVar[str] = "qsgd"

    levels: int = 256
    block: int | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.levels <= MAX_LEVELS:
            msg = (
                f"{self.name}: expected 1 to {MAX_LEVELS} levels, found "
                f"{self.levels}; try the square root of the block length"
            )
            raise SettingError(msg)
        check_block(self.name, self.block)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Bound the rounding variance ``f (1 - f)`` by its concave envelope.

        For an entry of u steps, the variance is ``u - u^2`` up to u = 1/2, and at most
        1/4 beyond. The squares of all entries sum to s^2.
        """
        d = math.prod(shape)
        length = block_length(self.block, d)
        s = self.levels / (1.0 + scale_slack(self.block, d))
        if 4.0 * s**2 <= length:
            return Unbiased(math.sqrt(length) / s)
        return Unbiased(1.0 + length / (4.0 * s**2))

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round each entry stochastically, without bias."""
        blocked = BlockedVector.of(self.name, x, self.block)
        norms = blocked.sum_per_block(_squared_row_norms).sqrt_()
        steps = choose_scales(norms / self.levels, up=True)
        check_rounding_overflow(self.name, blocked, steps)
        levels = random_levels(blocked, steps, self.levels, rng)
        return level_payload(blocked, tuple(x.shape), steps, levels), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply levels by scales."""
        return decode_levels(payload)


def _squared_row_norms(rows: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(rows, dim=1, dtype=torch.float64)
    return norms.square_()


@dataclass(frozen=True)
class TernGrad(Compressor):
    """TernGrad: unbiased ternary quantization to -1, 0 or 1 times ``max |x|``.

    An entry is kept with the probability ``|x_i| / max |x|``.

    Guarantee: ``Unbiased((1 + sqrt d) / 2)``. ``E|C(x)|^2 = |x|_inf |x|_1`` is at most
    this factor times ``|x|^2``, attained by one entry of ``1 + sqrt d`` among ones.
    With blocks of m entries, m replaces d, and 2^-10 is added for float16 scales.

    Wire cost: the entropy of the ternary levels, plus a 32-bit scale (or 16 bits per
    block). The entropy is at most 1.585 bits per entry; for Gaussian data it is 0.79 at
    d = 2^20, and 1.16 with blocks of 256.

    Parameters
    ----------
    block : int, optional
        Number of entries that share a scale. Defaults to the entire tensor.

    Raises
    ------
    InputError
        With blocks, if an entry is within 0.1% of the dtype's largest value, because
        rounding its scale up could overflow.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(TernGrad(), x)
    tensor([3., 0., 0., 3.])
    """

    name: ClassVar[str] = "terngrad"

    block: int | None = None

    def __post_init__(self) -> None:
        check_block(self.name, self.block)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound for uniform levels with s = 1; see `absmax_zeta`."""
        return Unbiased(absmax_zeta(self.block, 1, shape))

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Keep each entry with a probability proportional to its magnitude."""
        return random_absmax(self.name, x, self.block, 1, rng), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply levels by scales."""
        return decode_levels(payload)
