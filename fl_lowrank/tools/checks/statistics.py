"""Checks of the guarantees on example tensors: bias, second moment and contraction.

`guarantees` describes the statistical tests and their false-alarm rates.
"""

import math

import torch

from ...types import Compressor, Contractive, Shape, Unbiased
from .examples import examples, gaussian, require, rounding
from .guarantees import (
    FEW_ENTRIES,
    check_error_on,
    check_mean_on,
    check_second_moment_on,
    is_random,
    sample,
)


def check_unbiased_within_5_sigma(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that ``E C(x) = x`` on two examples, if `Unbiased` is declared."""
    if not isinstance(compressor.guarantee(shape), Unbiased):
        return
    for name, x in examples(shape, dtype, device, ("normal", "89% equal")).items():
        check_mean_on(compressor, x, name)


def check_variance_is_not_zero_off_grid(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that a compressor that declares an error is really lossy.

    The input is Gaussian, with at least 64 entries, in float32 or float64. `Unbiased`
    with zeta > 1 must vary between draws, and `Contractive` with delta < 1 must have a
    nonzero error.
    """
    few = math.prod(shape) < FEW_ENTRIES
    if few or dtype not in (torch.float32, torch.float64):
        return
    x = gaussian(shape, dtype, device)
    match compressor.guarantee(shape):
        case Unbiased(zeta) if zeta > 1.0:
            ok = is_random(compressor, x)
            require(ok, compressor, x, f"zeta = {zeta}, yet no draw differs")
        case Contractive(delta) if delta < 1.0:
            unit, draws = sample(compressor, x, 1)
            lost = float((draws[0] - unit).norm())
            require(lost > 0.0, compressor, x, f"delta = {delta}, yet nothing is lost")


def check_second_moment_below_zeta(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that ``E|C(x)|^2 <= zeta |x|^2`` on all examples, for `Unbiased`."""
    guarantee = compressor.guarantee(shape)
    if not isinstance(guarantee, Unbiased):
        return
    for name, x in examples(shape, dtype, device).items():
        check_second_moment_on(compressor, x, name, guarantee.zeta)


def check_contraction_below_1_minus_delta(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check ``E|C(x) - x|^2 <= (1 - delta) |x|^2`` on all examples, if declared."""
    guarantee = compressor.guarantee(shape)
    if not isinstance(guarantee, Contractive):
        return
    for name, x in examples(shape, dtype, device).items():
        check_error_on(compressor, x, name, guarantee.delta)


def check_norm_nonincreasing(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that ``|C(x)| <= |x|`` for every message, if that is declared."""
    if not compressor.norm_nonincreasing:
        return
    for name, x in examples(shape, dtype, device).items():
        unit, draws = sample(compressor, x, 3)
        for row in draws:
            ok = float(row.norm()) <= float(unit.norm()) + rounding(x)
            require(ok, compressor, x, f"{name}: |C(x)| = {float(row.norm()):.6g} |x|")


def check_scaling_equivariant(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check scale equivariance: ``C(16^i x) = 16^i C(x)`` for the same draws.

    Scaling by a power of sixteen, or by its fourth root, is exact in every dtype. The
    exception is the last bits of tiny float16 values, which are cleared first.
    """
    names = ("normal", "89% equal", "heavy tails")
    for name, drawn in examples(shape, dtype, device, names).items():
        x = drawn / 16.0 * 16.0
        unit, (plain,) = sample(compressor, x, 1)
        for factor in (16.0, 0.0625):
            _, (scaled,) = sample(compressor, x * factor, 1)
            off = float((scaled - plain).norm())
            require(
                off <= rounding(x * min(factor, 1.0)),
                compressor,
                x,
                f"{name}: C({factor} x) is not {factor} C(x), off by "
                f"{off / max(float(unit.norm()), 1e-300):.3g} of |x|",
            )
