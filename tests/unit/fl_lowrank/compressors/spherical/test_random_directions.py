"""Tests of indexed random directions and logarithmic scales: portable and unbiased."""

import math

import pytest
import torch

from fl_lowrank.compressors.spherical import log_scales, random_directions
from fl_lowrank.compressors.spherical.random_directions import (
    directions_at,
    directions_from,
)
from fl_lowrank.numerics.entries import powers_of_two
from fl_lowrank.rng import stream


def draw(seed: int, count: int, dimensions: int) -> torch.Tensor:
    return directions_from(stream(seed), 0, count, torch.empty(0, dimensions))


def test_the_directions_never_change() -> None:
    """The directions are part of the wire format, so every bit is compared."""
    (row,) = directions_at(stream(0, "pinned"), torch.tensor([123_456_789]), 5)
    expected = [
        "0x1.6cc103bee7584p-1",
        "-0x1.2d464848378a5p-1",
        "-0x1.a4c8828acbe64p-3",
        "0x1.08ee98a87d37ap-3",
        "0x1.2e8482f2dd147p-2",
    ]
    assert [v.hex() for v in row.tolist()] == expected


@pytest.mark.parametrize("dimensions", [2, 3, 8, 64])
def test_directions_are_accessible_by_index(dimensions: int) -> None:
    rng = stream(1)
    last = (1 << 32) // random_directions.counters_per_direction(dimensions) - 1
    like = torch.empty(0, dimensions)
    for start in (0, 5000, last - 99):
        run = directions_from(rng, start, 100, like)
        numbers = torch.tensor([start + 99, start, start + 7])
        assert torch.equal(directions_at(rng, numbers, dimensions), run[[99, 0, 7]])
    assert directions_at(rng, torch.empty(0, dtype=torch.int64), 4).shape == (0, 4)


def test_division_is_correctly_rounded() -> None:
    """The oracle is Python's division; sums and products need no test."""
    x = torch.exp(20.0 * stream(2).normal(100_000).double())
    y = torch.exp(stream(3).normal(100_000).double())
    pairs = zip(x.tolist(), y.tolist(), strict=True)
    assert (x / y).tolist() == [a / b for a, b in pairs]


def test_directions_do_not_depend_on_the_batch() -> None:
    """Vectorized loops and their scalar remainders must give the same bits."""
    rng = stream(4)
    whole = directions_from(rng, 0, 1001, torch.empty(0, 7))
    for begin, end in ((0, 1), (3, 10), (500, 1001)):
        part = directions_from(rng, begin, end - begin, torch.empty(0, 7))
        assert torch.equal(part, whole[begin:end])


@pytest.mark.gpu
def test_cuda_draws_the_same_directions() -> None:
    rng = stream(5)
    on_cpu = directions_from(rng, 0, 100_000, torch.empty(0, 11))
    on_cuda = directions_from(rng, 0, 100_000, torch.empty(0, 11, device="cuda"))
    assert torch.equal(on_cpu, on_cuda.cpu())
    numbers = torch.arange(0, 100_000, 17)
    assert torch.equal(on_cpu[numbers], directions_at(rng, numbers.cuda(), 11).cpu())


def test_portable_log_sqrt_and_sine_match_pytorch() -> None:
    x = stream(6).uniform(100_000).double().clamp(min=2.0**-33)
    assert float((random_directions._log(x) - x.log()).abs().max()) < 1e-11
    wide = torch.exp2(torch.linspace(-80.0, 79.9, 100_001, dtype=torch.float64))
    root = torch.tensor([math.sqrt(v) for v in wide.tolist()], dtype=torch.float64)
    assert float((random_directions._sqrt(wide) / root - 1).abs().max()) < 5e-16
    angle = torch.linspace(-math.pi / 4, math.pi / 4, 10_001, dtype=torch.float64)
    sine = angle * random_directions._polynomial(random_directions._SINE, angle**2)
    cosine = random_directions._polynomial(random_directions._COSINE, angle**2)
    assert float((sine - angle.sin()).abs().max()) < 1e-11
    assert float((cosine - angle.cos()).abs().max()) < 1e-11


@pytest.mark.parametrize("dimensions", [2, 3, 8, 33])
def test_directions_are_uniform(dimensions: int) -> None:
    """Check the norm and four moments, along the axes and diagonals, at 5 sigma.

    In m dimensions, a coordinate t has ``E t^2 = 1/m`` and ``E t^4 = 3 / (m (m + 2))``.
    A case has at most 170 comparisons, so its false-alarm rate is 1e-4.
    """
    n, m = 400_000 // dimensions, dimensions
    u = draw(7, n, m)
    assert float((u.norm(dim=1) - 1).abs().max()) < 1e-14
    diagonal = torch.ones(m, dtype=torch.float64) / math.sqrt(m)
    seen = torch.cat((u, (u @ diagonal)[:, None], (u[:, :1] - u[:, 1:2]) / 2**0.5), 1)
    for power, mean in ((1, 0.0), (2, 1 / m), (3, 0.0), (4, 3 / (m * (m + 2)))):
        sample = seen**power
        sigma = sample.std(0) / math.sqrt(n)
        assert bool(((sample.mean(0) - mean).abs() < 5 * sigma).all()), power
    products = u[:, :1] * u[:, 1:]
    sigma = products.std(0) / math.sqrt(n)
    assert bool((products.mean(0).abs() < 5 * sigma).all())


# --- scales --------------------------------------------------------------------------


@pytest.mark.parametrize("steps", log_scales.STEPS)
def test_highest_level_is_the_last_finite_one(steps: int) -> None:
    highest = log_scales.highest_level(steps)
    found = powers_of_two(torch.tensor([highest, highest + 1]), steps)
    assert found.isfinite().tolist() == [True, False]


@pytest.mark.parametrize("steps", log_scales.STEPS)
def test_scales_round_to_the_nearest_level(steps: int) -> None:
    x = torch.exp(30.0 * stream(8).normal(20_000).double())
    ratio = powers_of_two(log_scales.round_to_nearest_level(x, steps), steps) / x
    largest = float((ratio - 1).abs().max())
    assert (
        0.99 * log_scales.spread(steps)
        < largest
        <= log_scales.spread(steps) * (1 + 1e-12)
    )
    levels = torch.arange(-50, 50)
    assert torch.equal(
        log_scales.round_to_nearest_level(powers_of_two(levels, steps), steps), levels
    )


@pytest.mark.parametrize("steps", log_scales.STEPS)
def test_stochastic_scale_rounding_is_unbiased(steps: int) -> None:
    """Check mean and variance of 20,000 equal worst-case values, at 5 sigma."""
    ratio = 2.0 ** (1.0 / steps)
    worst = 2.0 * ratio / (1.0 + ratio)
    x = torch.full((20_000,), worst, dtype=torch.float64)
    draws = stream(9).uniform(20_000).double()
    found = (
        powers_of_two(log_scales.round_stochastically(x, steps, draws), steps) / worst
    )
    assert len(found.unique()) == 2
    sigma = float(found.std()) / math.sqrt(20_000)
    assert abs(float(found.mean()) - 1) < 5 * sigma
    variance = log_scales.relative_variance(steps)
    assert float(found.var()) == pytest.approx(variance, rel=0.05)
    exact = powers_of_two(torch.arange(-9, 9), steps)
    assert torch.equal(
        log_scales.round_stochastically(exact, steps, torch.zeros(18).double()),
        torch.arange(-9, 9),
    )
