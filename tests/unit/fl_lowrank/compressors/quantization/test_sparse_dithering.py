"""Tests of both sparse dithering compressors: their bounds hold, and are tight."""

import math

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import SparseDithering, SparseDitheringUnbiased, Unbiased
from fl_lowrank.research.bounds import sparse_dithering_bits
from tests.support.compressing import encode, error, moments, send, signs


def worst_inputs(d: int) -> dict[str, torch.Tensor]:
    """Return the inputs with the largest messages or errors."""
    position = torch.arange(d)
    normal = fll.rng.stream(6).normal(d)
    return {
        "one hot": (position == d // 3).float(),
        "all equal": signs(d),
        "89% equal": torch.where(position % 9 == 0, 1e-4 * normal, signs(d)),
        "normal": normal,
        "heavy": normal**5,
        "two sizes": torch.where(position % 2 == 0, 0.6 * signs(d), signs(d)),
    }


@pytest.mark.parametrize("nu", [0.01, 0.1, 0.25, 0.5, 0.9, 0.99])
@pytest.mark.parametrize("d", [1, 2, 64, 1009])
def test_error_is_at_most_nu_for_any_input(nu: float, d: int) -> None:
    for name, x in worst_inputs(d).items():
        y = send(SparseDithering(nu), x)
        assert error(x, y) <= nu * (1 + 1e-5), name


@pytest.mark.parametrize("magnitude", [1e-44, 1e-40, 1e-30, 1e30])
def test_error_bound_holds_at_extreme_magnitudes(magnitude: float) -> None:
    """The tolerance allows for the low precision of subnormal float32 values."""
    for name, x in worst_inputs(1009).items():
        scaled = (x * magnitude).to(torch.float32)
        if not scaled.any():
            continue
        y = send(SparseDithering(0.1), scaled)
        off = math.sqrt(error(scaled, y) * float(scaled.double().square().sum()))
        norm = float(scaled.double().norm())
        assert off <= math.sqrt(0.1) * norm * (1 + 1e-5) + 1e-45 * 32, name


def test_error_bound_holds_near_the_float16_maximum() -> None:
    for name, x in worst_inputs(500).items():
        big = (x / x.abs().max() * 60000).to(torch.float16)
        assert error(big, send(SparseDithering(0.1), big)) <= 0.1 + 1e-3, name


def test_constant_magnitude_is_exact() -> None:
    """The scale is the least-squares fit of the levels."""
    for nu in (0.05, 0.1, 0.3, 0.9):
        x = 0.37 * signs(300)
        assert error(x, send(SparseDithering(nu), x)) < 1e-12


def test_levels_are_the_nearest_ones() -> None:
    """The oracle is the definition, up to the common scale."""
    x = fll.rng.stream(7).normal(400).to(torch.float64)
    nu = 0.1
    payload = encode(SparseDithering(nu), x)
    step = 2 * math.sqrt(nu / 400) * float(x.norm())
    levels = payload.tensor("levels").to(torch.float64)
    assert torch.equal(levels, torch.sign(x) * torch.floor(x.abs() / step + 0.5))
    rescaled = send(SparseDithering(nu), x)
    assert error(x, rescaled) <= error(x, levels * step) <= nu


@pytest.mark.parametrize("omega", [0.05, 0.25, 1.0, 4.0])
def test_unbiased_variance_is_attained_midway_between_levels(omega: float) -> None:
    """Each of n entries has a variance of step^2 / 4; 60 draws at 5 sigma."""
    k = math.ceil(1 / (2 * math.sqrt(omega)) - 0.5)
    # With n nonzero entries, each is 1 / sqrt(n) of the norm: midway between levels.
    d = 4000
    n = round(d / (4 * omega * (k + 0.5) ** 2))
    x = torch.zeros(d)
    x[:n] = signs(n)
    expected = omega * n / d
    mean, sigma = moments(SparseDitheringUnbiased(omega), x, 60)
    assert mean == pytest.approx(expected, abs=5 * sigma + 1e-3 * omega)
    assert mean <= omega + 5 * sigma
    assert SparseDitheringUnbiased(omega).guarantee((d,)) == Unbiased(1 + omega)


def test_unbiased_variance_reaches_omega() -> None:
    """For omega = 1 / (2 k + 1)^2, every entry is midway; 60 draws at 5 sigma."""
    for k in (0, 1, 2):
        omega = 1 / (4 * (k + 0.5) ** 2)
        mean, sigma = moments(SparseDitheringUnbiased(omega), signs(4000), 60)
        assert mean == pytest.approx(omega, rel=1e-3, abs=5 * sigma)


def test_stochastic_rounding_has_the_unbiased_probability() -> None:
    """20,000 equal entries at 5 sigma; the false-alarm rate is 6e-7."""
    n, omega = 20_000, 0.09  # each entry is 1 / (2 * 0.3) = 1.667 steps
    payload = encode(SparseDitheringUnbiased(omega), torch.ones(n), 8)
    levels = payload.tensor("levels")
    assert set(levels.tolist()) == {1, 2}
    share = 1 / (2 * math.sqrt(omega)) - 1
    up = float((levels == 2).sum()) / n
    assert abs(up - share) < 5 * math.sqrt(share * (1 - share) / n)


@pytest.mark.parametrize("nu", [0.05, 0.1, 0.5])
def test_bytes_stay_below_the_papers_bound(nu: float) -> None:
    d = 20_000
    for name, x in worst_inputs(d).items():
        payload = encode(SparseDithering(nu), x)
        assert len(fll.pack(payload)) <= sparse_dithering_bits(d, nu) / 8 + 64, name
    assert sparse_dithering_bits(10**9, 0.1) / 1e9 == pytest.approx(3.3494, abs=1e-4)
