"""Tests of `Eden` and `EdenContractive`: errors by rate, invariants and bounds."""

import math

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import Contractive, Eden, EdenContractive, NoGuarantee
from fl_lowrank.compressors.quantization.eden_payload import split_rate
from fl_lowrank.errors import InputError
from fl_lowrank.numerics.hadamard import rotate
from fl_lowrank.rng import Rng
from tests.support.compressing import encode, error, moments, send, signs
from tests.support.eden_inputs import distributions, worst_inputs

FORMS = (Eden, EdenContractive)


@pytest.mark.parametrize(
    ("bits", "contractive"),
    [(0.1, 0.9363), (0.5, 0.6817), (1.3, 0.2752), (1.5, 0.2152), (2.5, 0.0647)],
)
def test_error_and_size_match_theory_at_fractional_rates(
    bits: float, contractive: float
) -> None:
    """The error is within 2% of the mix for M and M + 1 levels, at the given rate."""
    x = distributions(20_000)["t3"]
    c = EdenContractive(bits)
    mean, _ = moments(c, x, 4)
    assert mean == pytest.approx(contractive, rel=0.02)
    payload = encode(c, x, 3)
    assert len(fll.pack(payload)) <= 1.01 * bits / 8 * 20_000 + 64


@pytest.mark.parametrize("bits", [0.1, 0.5])
def test_second_moment_below_one_bit_matches_theory(bits: float) -> None:
    """The second moment is within 3% of ``pi / (2 bits)``."""
    mean, _ = moments(Eden(bits), distributions(20_000)["normal"], 4)
    assert 1 + mean == pytest.approx(math.pi / 2 / bits, rel=0.03)


def test_fractional_rate_mixes_two_codebook_sizes() -> None:
    assert split_rate(1.0, 1000) == (2, 0)
    assert split_rate(2.0, 1000) == (4, 0)
    assert split_rate(8.0, 1000) == (256, 0)
    assert split_rate(0.25, 1000) == (1, 250)
    assert split_rate(0.0001, 1000) == (1, 1)
    assert split_rate(0.5, 0) == (1, 0)
    for bits in (1.01, 1.5, 1.99, 2.2, 3.7, 7.999):
        levels, fine = split_rate(bits, 10_000)
        spent = (10_000 - fine) * math.log2(levels) + fine * math.log2(levels + 1)
        assert bits * 10_000 - 1 < spent <= bits * 10_000 + 1e-6


@pytest.mark.parametrize("bits", [1, 1.5, 2, 4])
@pytest.mark.parametrize("d", [1, 2, 7, 64, 1009])
def test_the_inner_product_with_x_is_exact(bits: float, d: int) -> None:
    """``<C(x), x> = |x|^2`` holds for every message with at least one bit per entry."""
    for name, x in worst_inputs(d).items():
        wide = x.to(torch.float64)
        for key in range(3):
            along = float(send(Eden(bits), wide, key) @ wide)
            assert along == pytest.approx(float(wide @ wide), rel=1e-9), name


@pytest.mark.parametrize("bits", [0.4, 1, 1.5, 2.5])
def test_the_contractive_scale_is_the_projection(bits: float) -> None:
    """The error is orthogonal to the decoded vector, so the squared norms add up."""
    for d in (1, 2, 7, 300):
        for name, x in worst_inputs(d).items():
            wide = x.to(torch.float64)
            y = send(EdenContractive(bits), wide)
            rest = float((wide - y).square().sum())
            total = float(wide.square().sum())
            assert rest + float(y.square().sum()) == pytest.approx(total), name


def test_levels_are_the_nearest_ones() -> None:
    x = fll.rng.stream(4).normal(500).to(torch.float64)
    payload = encode(Eden(2), x, 5)
    seed, levels = payload.tensor("setup").tolist()
    assert levels == 4
    u = rotate(x, Rng(seed)) * math.sqrt(500) / x.norm()
    table = torch.tensor([-1.5104, -0.4528, 0.4528, 1.5104], dtype=torch.float64)
    nearest = (u[:, None] - table).abs().argmin(1)
    assert int((payload.tensor("coarse") != nearest).sum()) == 0


def test_declared_contraction_constants_have_the_expected_values() -> None:
    assert EdenContractive(1).guarantee((1 << 20,)) == Contractive(0.5)
    assert EdenContractive(0.5).guarantee((1 << 10,)) == Contractive(0.25)
    for bits, delta in ((math.log2(3), 0.50), (2, 0.64), (3, 0.80), (4, 0.86)):
        found = EdenContractive(bits).guarantee((4096,))
        assert isinstance(found, Contractive)
        assert found.delta == pytest.approx(delta, abs=0.005)
    assert EdenContractive(2).guarantee((0, 3)) == Contractive(1.0)


def test_one_bit_attains_its_bound_for_two_entries() -> None:
    x = torch.tensor([3.0, 0.0])
    assert EdenContractive(1).guarantee((2,)) == Contractive(0.5)
    assert error(x, send(EdenContractive(1), x)) == pytest.approx(0.5)


def test_two_entries_are_biased() -> None:
    """(2, 1) always decodes to (5/3, 5/3), which is why `Eden` has no guarantee."""
    assert isinstance(Eden().guarantee((2,)), NoGuarantee)
    x = torch.tensor([2.0, 1.0])
    for key in range(20):
        y = send(Eden(1), x, key)
        assert torch.allclose(y, torch.tensor([5 / 3, 5 / 3]))


def test_mean_of_many_clients_approaches_the_true_mean() -> None:
    """Independent errors average out, so the NMSE falls with the number of clients.

    The tolerance of 20% exceeds 5 sigma for a ratio of two sums of 4096 squares.
    """
    x = distributions(4096)["zipf"]
    sent = torch.stack([send(Eden(1), x, i) for i in range(50)])
    assert error(x, sent.mean(0)) == pytest.approx(0.571 / 50, rel=0.2)


@pytest.mark.parametrize("form", FORMS)
def test_eden_handles_dense_vectors_of_extreme_magnitude(form: type[Eden]) -> None:
    """The norm and the scale overflow float32, so the scale is sent in float64."""
    x = 3.3e38 * signs(4000)
    y = send(form(4), x)
    assert error(x, y) < 0.02
    tiny = 1e-42 * signs(4000)
    assert error(tiny, send(form(4), tiny)) < 0.02


def test_scale_that_overflows_float64_is_rejected() -> None:
    """At 0.02 bits, one sign represents 50 entries, so the scale is 50 times larger."""
    x = torch.finfo(torch.float64).max * signs(50).to(torch.float64)
    with pytest.raises(InputError, match=r"eden: entries up to .* overflows float64"):
        encode(Eden(0.02), x, 1)
    assert bool(torch.isfinite(send(Eden(0.02), x / 1e4)).all())


def test_integer_and_float_bits_have_the_same_spec_string() -> None:
    assert Eden(2) == Eden(2.0)
    assert str(Eden(2)) == "eden(bits=2.0)"
    assert fll.parse("eden(bits=2)") == Eden(2)
