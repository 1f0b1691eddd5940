"""Tests of `NaturalDithering`: levels, rounding probabilities and a tight variance."""

import math

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import NaturalDithering
from fl_lowrank.errors import InputError
from tests.support.compressing import (
    encode,
    error,
    moments,
    omega,
    send,
    signs,
)


@pytest.mark.parametrize("levels", [1, 3, 6])
def test_variance_of_few_levels_is_attained_by_equal_magnitudes(levels: int) -> None:
    """The smallest level is at least 9/4 of the magnitudes; 30 draws at 5 sigma."""
    d = 1 << 14
    expected = 128 * 2.0 ** (1 - levels) - 1
    mean, sigma = moments(NaturalDithering(levels), signs(d), 30)
    assert mean == pytest.approx(expected, abs=5 * sigma)
    assert 5 * sigma < 0.1 * expected
    assert omega(NaturalDithering(levels), d) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("large", [2 / 3, 1 / 3])
def test_variance_is_attained_by_two_magnitudes(large: float) -> None:
    """One entry is 4/3 of a power of two, the others 4/9 of the smallest level.

    60 draws at 5 sigma.
    """
    levels = 6
    least = 2.0 ** (1 - levels)
    small = 4 * least / 9
    count = round((1 - large**2) / small**2)
    x = signs(count + 1) * small
    x[0] = large
    expected = 1 / 8 + 2 / 9 * (count + 1) * least**2
    mean, sigma = moments(NaturalDithering(levels), x, 60)
    assert mean == pytest.approx(expected, abs=5 * sigma, rel=1e-3)
    assert 5 * sigma < 0.1 * expected
    assert omega(NaturalDithering(levels), count + 1) == pytest.approx(
        expected, rel=1e-5
    )


def test_variance_tends_to_one_eighth_with_many_levels() -> None:
    """The worst magnitudes are 4/3 of a power of two; 30 draws at 5 sigma."""
    d = 1 << 12
    x = signs(d) * 4 / 3
    x[: d // 2] *= 0.5
    x *= 2.0**8 / float(x.double().norm())  # moves them off the worst case,
    mean, sigma = moments(NaturalDithering(30), x, 30)
    assert (
        mean <= omega(NaturalDithering(30), d) + 5 * sigma
    )  # so this is only an upper bound
    assert omega(NaturalDithering(30), d) == pytest.approx(1 / 8, rel=1e-9)
    n = 9 * 4**4 // 16  # this many entries of (4/3) 2^-4 have norm 1
    x = signs(n) * 4 / 3 / 16
    mean, sigma = moments(NaturalDithering(30), x, 60)
    assert mean == pytest.approx(1 / 8, abs=5 * sigma)
    assert 5 * sigma < 0.02


@pytest.mark.parametrize("levels", [1, 2, 4, 8, 12, 40])
@pytest.mark.parametrize("d", [1, 10, 1000, 10**6])
def test_declared_variance_is_below_the_published_bound(levels: int, d: int) -> None:
    reach = 2.0 ** (1 - levels) * math.sqrt(d)
    published = 1 / 8 + reach * min(1.0, reach)
    assert omega(NaturalDithering(levels), d) <= published * (1 + 1e-6)
    assert omega(NaturalDithering(levels), d) >= 1 / 8


@pytest.mark.parametrize("levels", [1, 4, 9])
def test_variance_is_at_most_declared(levels: int) -> None:
    """20 draws at 5 sigma."""
    d = 2000
    normal = fll.rng.stream(50).normal(d)
    for x in (normal, normal**5, (torch.arange(d) == 7).float(), 1e-40 * signs(d)):
        mean, sigma = moments(NaturalDithering(levels), x, 20)
        assert mean <= omega(NaturalDithering(levels), d) + 5 * sigma


def test_levels_are_powers_of_two_of_the_norm() -> None:
    x = fll.rng.stream(51).normal(3000)
    y = send(NaturalDithering(8), x)
    ratio = y.abs().double() / float(x.double().norm())
    powers = ratio[ratio > 0].log2()
    assert float((powers - powers.round()).abs().max()) < 1e-6
    assert int(powers.round().min()) == -7
    assert bool((y * x >= 0).all())
    # Each entry is rounded to an adjacent level.
    size = x.abs().double() / float(x.double().norm())
    above = size >= 2.0**-7
    assert bool((ratio[above] <= 2 * size[above]).all())
    assert bool((ratio[above] * 2 >= size[above]).all())
    assert set(ratio[~above].tolist()) <= {0.0, float(ratio[ratio > 0].min())}


@pytest.mark.parametrize("share", [0.2, 0.7])
def test_stochastic_rounding_has_the_unbiased_probability(share: float) -> None:
    """20,000 equal entries at 5 sigma, below and above the smallest level."""
    n, levels = 20_000, 12
    unit = 2.0**-11
    for low, high in ((0.0, unit), (2 * unit, 4 * unit)):
        x = torch.full((n + 1,), low + share * (high - low))
        x[-1] = math.sqrt(1.0 - n * float(x[0]) ** 2)
        y = send(NaturalDithering(levels), x, 3)[:-1]
        assert y.min() == pytest.approx(low, rel=1e-5)
        assert y.max() == pytest.approx(high, rel=1e-5)
        assert len(y.unique()) == 2
        up = float((y > low * 1.5).sum()) / n
        assert abs(up - share) < 5 * math.sqrt(share * (1 - share) / n)


@pytest.mark.parametrize("magnitude", [1e-44, 1e-30, 1e30, 3e37])
def test_variance_bound_holds_at_extreme_magnitudes(magnitude: float) -> None:
    """The norm may overflow float32, and subnormal values may lose their last bit.

    50 draws at 5 sigma.
    """
    d = 400
    x = (fll.rng.stream(52).normal(d).clamp(-4, 4) / 4 * magnitude).to(torch.float32)
    mean, sigma = moments(NaturalDithering(9), x, 50)
    place = 1e-45 * math.sqrt(d) / float(x.double().norm())
    assert (
        math.sqrt(mean) <= math.sqrt(omega(NaturalDithering(9), d) + 5 * sigma) + place
    )


def test_natural_dithering_rejects_only_values_that_would_overflow() -> None:
    top = torch.finfo(torch.float16).max
    one_hot = torch.zeros(50, dtype=torch.float16)
    one_hot[3] = -top
    assert error(one_hot, send(NaturalDithering(5), one_hot)) == 0.0
    with pytest.raises(InputError, match=r"natural_dithering: .*would overflow"):
        encode(NaturalDithering(9), torch.full((50,), top, dtype=torch.float16))


def test_gaussian_values_have_the_expected_rate() -> None:
    """The rate is 2.13 bits per entry if the smallest level is the root mean square."""
    d = 1 << 16
    payload = encode(NaturalDithering(9), fll.rng.stream(53).normal(d))
    assert len(fll.pack(payload)) * 8 == pytest.approx(2.13 * d, rel=0.02)
