"""Statistical tests of a compressor's guarantee on one tensor.

For a stochastic compressor, means over `DRAWS` independent messages are compared with
the declared constants, with a tolerance of five standard errors. If the mean is nearly
normal, each comparison has a false-alarm probability of 3e-7 (one-sided) or 6e-7
(two-sided); for skewed distributions, such as a few random entries, assume 1e-4. Seeds
are fixed, so a check that passes once always passes.

The test of an upper bound stops after `EARLY_DRAWS` messages if their mean is five
standard errors below the bound. A violated bound then passes with probability 4e-5
(Student's t with 19 degrees of freedom), so stopping early misses almost nothing that
`DRAWS` messages would find. Neither detects rare outliers.
"""

import math
from collections.abc import Callable

import torch
from torch import Tensor

from ...compressors import decoders
from ...numerics.entries import require_real
from ...types import Compressor, Contractive, Unbiased
from .examples import fresh, gaussian, relative, require, rng_for, rounding

DRAWS, EARLY_DRAWS = 100, 20
SIGMAS = 5.0
#: With fewer entries, a random compressor may be exact, or its mean far from normal.
FEW_ENTRIES = 64


def sample(
    compressor: Compressor, x: Tensor, draws: int, first: int = 0
) -> tuple[Tensor, Tensor]:
    """Return x and ``draws`` decoded messages, scaled by the largest entry of x."""
    state = fresh(compressor, x)
    rows = []
    for i in range(first, first + draws):
        payload, _ = compressor.encode(x, state, rng_for("draw", i))
        rows.append(decoders.decode(payload))
    unit, *others = relative(x, *rows)
    return unit, torch.stack(others)


def is_random(compressor: Compressor, like: Tensor) -> bool:
    """Return whether two random streams give different results on Gaussian input."""
    x = gaussian(tuple(like.shape), like.dtype, like.device)
    _, pair = sample(compressor, x, 2)
    return not torch.equal(pair[0], pair[1])


def mean_and_error(values: Tensor) -> tuple[float, float]:
    """Return the mean of independent samples, and its standard error."""
    return float(values.mean()), float(values.std()) / math.sqrt(values.numel())


def _test_upper_bound(
    compressor: Compressor,
    x: Tensor,
    bound: float,
    size: Callable[[Tensor], Tensor],
    known: Tensor | None = None,
) -> tuple[bool, float]:
    """Test the mean of ``size(draws)`` against ``bound``; return verdict and mean.

    The test stops early if the result is clear; see the module docstring. ``known``
    holds decoded messages to reuse.
    """
    if known is not None:
        mean, error = mean_and_error(size(known))
        return mean <= bound + SIGMAS * error, mean
    unit, draws = sample(compressor, x, EARLY_DRAWS)
    sizes = size(draws)
    mean, error = mean_and_error(sizes)
    skewed = int(unit.count_nonzero()) < FEW_ENTRIES
    if skewed or mean + SIGMAS * error > bound:
        _, draws = sample(compressor, x, DRAWS - EARLY_DRAWS, EARLY_DRAWS)
        mean, error = mean_and_error(torch.cat((sizes, size(draws))))
    return mean <= bound + SIGMAS * error, mean


def check_guarantee_on(compressor: Compressor, x: Tensor, name: str = "x") -> None:
    """Check the declared guarantee on one tensor, such as a real update.

    Parameters
    ----------
    compressor : Compressor
        Any compressor.
    x : Tensor
        Tensor of any shape and floating-point dtype, on any device.
    name : str
        Name of the tensor in failure messages.

    Raises
    ------
    AssertionError
        If `Unbiased` or `Contractive` is declared for the shape, and does not hold.
    """
    require_real("check_guarantee_on", x.dtype)
    guarantee = compressor.guarantee(tuple(x.shape))
    if isinstance(guarantee, Unbiased):
        draws = check_mean_on(compressor, x, name)
        check_second_moment_on(compressor, x, name, guarantee.zeta, draws)
    elif isinstance(guarantee, Contractive):
        check_error_on(compressor, x, name, guarantee.delta)


def check_mean_on(compressor: Compressor, x: Tensor, name: str) -> Tensor:
    """Check that ``E C(x) = x``, and return the decoded messages.

    The bias is tested along x, along the larger half of its entries, and along three
    random sign vectors. Any other direction is covered by the inner products of the
    errors of independent pairs, whose mean is the squared norm of the bias. With 6
    comparisons, the false-alarm probability is 4e-6; see the module docstring.
    """
    unit, draws = sample(compressor, x, 2 * DRAWS)
    errors = draws - unit
    slack = rounding(x)
    signs = [gaussian((x.numel(),), torch.float64, "cpu", k).sign() for k in range(3)]
    upper = torch.where(unit.abs() > unit.abs().median(), unit, 0.0)
    for direction in (unit, upper, *signs):
        mean, error = mean_and_error(errors @ direction)
        bound = SIGMAS * error + slack * float(direction.norm())
        require(
            abs(mean) <= bound,
            compressor,
            x,
            f"{name}: biased by {mean:.3g} along a direction, {bound:.3g} is "
            f"{SIGMAS:.0f} standard errors",
        )
    mean, error = mean_and_error((errors[::2] * errors[1::2]).sum(1))
    require(
        mean <= SIGMAS * error + slack**2,
        compressor,
        x,
        f"{name}: the squared bias is {mean:.3g}, with standard error {error:.3g}",
    )
    return draws


def check_second_moment_on(
    compressor: Compressor,
    x: Tensor,
    name: str,
    zeta: float,
    draws: Tensor | None = None,
) -> None:
    """Check that ``E|C(x)|^2 <= zeta |x|^2``, by one one-sided comparison."""
    (unit,) = relative(x)
    largest = math.sqrt(zeta) * float(unit.norm()) + rounding(x)
    ok, mean = _test_upper_bound(
        compressor, x, largest**2, lambda y: y.square().sum(1), draws
    )
    require(
        ok,
        compressor,
        x,
        f"{name}: E|C(x)|^2 / |x|^2 is {mean / float(unit.square().sum()):.6g}, "
        f"zeta is {zeta:.6g}",
    )


def check_error_on(compressor: Compressor, x: Tensor, name: str, delta: float) -> None:
    """Check that ``E|C(x) - x|^2 <= (1 - delta) |x|^2``.

    The bound must hold for each message of a deterministic compressor, and in
    expectation (one one-sided comparison) for a stochastic one. Its square root is
    widened by `rounding`, 8 units in the last place of the norm.
    """
    (unit,) = relative(x)
    bound = (math.sqrt(1.0 - delta) * float(unit.norm()) + rounding(x)) ** 2

    def lost(draws: Tensor) -> Tensor:
        return (draws - unit).square().sum(1)

    if is_random(compressor, x):
        ok, mean = _test_upper_bound(compressor, x, bound, lost)
    else:
        mean = float(lost(sample(compressor, x, 1)[1]))
        ok = mean <= bound
    require(
        ok,
        compressor,
        x,
        f"{name}: |C(x) - x|^2 / |x|^2 is {mean / float(unit.square().sum()):.6g}, "
        f"1 - delta is {1.0 - delta:.6g}",
    )
