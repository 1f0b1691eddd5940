"""Tests of `LowRankUnbiased` and `Atomo`: exact variances, and their sampling."""

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import Atomo, Exact, LowRankUnbiased, Unbiased
from fl_lowrank.compressors import decoders
from fl_lowrank.compressors.lowrank.atomo import probabilities
from fl_lowrank.compressors.lowrank.random_projection import PROJECTED, hartley
from fl_lowrank.errors import InputError, WireError
from fl_lowrank.types import Coding, Field, Payload, Shape
from fl_lowrank.wire import payloads
from tests.support.compressing import encode, moments, send
from tests.support.matrices import harmonic, spectrum


@pytest.mark.parametrize("n", [1, 2, 7, 12, 97, 1024])
def test_hartley_is_orthonormal_and_its_own_inverse(n: int) -> None:
    h = hartley(torch.eye(n, dtype=torch.float64))
    k = torch.arange(n, dtype=torch.float64)
    angle = 2 * torch.pi * torch.outer(k, k) / n
    assert torch.allclose(h, (angle.cos() + angle.sin()) / n**0.5, atol=1e-10)
    assert torch.allclose(h @ h, torch.eye(n, dtype=torch.float64), atol=1e-12)


def test_one_draw_is_a_projection_of_the_rows() -> None:
    """With the same seed, C(C(x)) = (n / r) C(x), and the result has rank r."""
    c, n = LowRankUnbiased(6), 40
    basis = torch.eye(n, dtype=torch.float64)[:30]
    payload = encode(c, basis)
    once = fll.decode(payload)
    again = fll.decode(encode(c, once))
    assert torch.allclose(again, n / 6 * once, atol=1e-9)
    assert int(torch.linalg.matrix_rank(once)) == 6


def test_the_longer_side_is_sketched() -> None:
    for shape in ((10, 90), (90, 10)):
        payload = encode(LowRankUnbiased(3), fll.rng.stream(51).normal(*shape))
        assert payload.tensor("sketch").numel() == 30
        assert len(fll.pack(payload)) <= 4 * 30 + 40
    assert LowRankUnbiased(9).guarantee((9, 9)) == Exact()
    assert LowRankUnbiased(8).guarantee((9, 9)) == Unbiased(9 / 8)


def test_values_near_the_dtype_maximum_are_rejected_or_stay_finite() -> None:
    x = torch.full((50, 80), 30000.0, dtype=torch.float16)
    with pytest.raises(InputError, match="lowrank_unbiased: entries up to 3e"):
        encode(LowRankUnbiased(2), x)
    # A sketch that would overflow float16 is sent in float32.
    wide = torch.zeros(50, 8000, dtype=torch.float16)
    wide[:, ::4] = 300.0
    payload = encode(LowRankUnbiased(4), wide)
    assert bool(torch.isfinite(fll.decode(payload)).all())


@pytest.mark.parametrize(
    ("seed", "count", "shape"),
    [
        ([1], 0, (4, 6)),
        ([1], 7, (4, 6)),
        ([1], 24, (4, 6)),
        ([1], 28, (4, 6)),
        ([-1], 8, (4, 6)),
        ([1, 2], 8, (4, 6)),
        ([], 8, (4, 6)),
        ([1], 0, (0, 6)),
        ([1], 1, ()),
    ],
)
def test_forged_sketches_are_rejected(
    seed: list[int], count: int, shape: Shape
) -> None:
    fields = {
        "seed": Field(Coding.VARINTS, torch.tensor(seed, dtype=torch.int64)),
        "sketch": Field(Coding.RAW, torch.ones(count)),
    }
    payload = Payload(PROJECTED, shape, torch.float32, fields)
    with pytest.raises(WireError, match="projected"):
        decoders.decode(decoders.unpack(payloads.pack(payload)))


def test_integer_sketch_values_are_rejected() -> None:
    fields = {
        "seed": Field(Coding.VARINTS, torch.tensor([1])),
        "sketch": Field(Coding.RAW, torch.ones(8, dtype=torch.int64)),
    }
    with pytest.raises(WireError, match="a sketch of 8 values"):
        decoders.decode(Payload(PROJECTED, (4, 6), torch.float32, fields))


@pytest.mark.parametrize("count", [1, 3, 7, 12, 20])
@pytest.mark.parametrize("decay", [0.0, 0.5, 1.0, 4.0])
def test_probabilities_are_capped_proportions(count: int, decay: float) -> None:
    values = torch.arange(1, 13, dtype=torch.float64) ** -decay
    inclusion = probabilities(values, count)
    assert float(inclusion.sum()) == pytest.approx(min(count, 12))
    assert float(inclusion.max()) <= 1.0
    free = inclusion < 1.0 - 1e-9
    if bool(free.any()):
        factors = (inclusion / values)[free]
        assert torch.allclose(factors, factors[0])
        assert bool((values[~free] * factors[0] >= 1 - 1e-9).all())


def test_zero_singular_values_have_probability_zero() -> None:
    values = torch.tensor([3.0, 1.0, 0.0, 0.0], dtype=torch.float64)
    assert probabilities(values, 3).tolist() == [1.0, 1.0, 0.0, 0.0]
    assert probabilities(0 * values, 3).tolist() == [0.0, 0.0, 0.0, 0.0]


@pytest.mark.parametrize("decay", [0.0, 0.5, 2.0])
def test_atomo_second_moment_matches_the_closed_form(decay: float) -> None:
    """The moment is ``sum s^2 / p``, or min(m, n) / r for a flat spectrum.

    100 draws at 5 sigma.
    """
    values = torch.arange(1, 25, dtype=torch.float64) ** -decay
    x = spectrum(values, 40, 24)
    inclusion = probabilities(values, 4)
    zeta = float((values**2 / inclusion).sum() / (values**2).sum())
    mean, sigma = moments(Atomo(4), x, 100)
    assert mean == pytest.approx(zeta - 1, abs=5 * sigma + 1e-9)
    assert zeta <= 6 + 1e-9
    assert (zeta > 6 - 1e-9) == (decay == 0.0)
    assert Atomo(4).guarantee((40, 24)) == Unbiased(6.0)


def test_atomo_sends_low_rank_matrices_exactly_and_no_factors_for_zero() -> None:
    x = spectrum(torch.tensor([3.0, 2.0, 0.5], dtype=torch.float64), 30, 20)
    assert torch.allclose(send(Atomo(3), x), x, atol=1e-7)
    payload = encode(Atomo(3), torch.zeros(30, 20))
    assert payload.tensor("left").numel() == 0


def test_atomo_beats_the_oblivious_sketch_on_decaying_spectra() -> None:
    x = harmonic(48, 48)
    adaptive, _ = moments(Atomo(6), x, 50)
    oblivious, _ = moments(LowRankUnbiased(12), x, 50)  # the same number of values
    assert adaptive < 0.6 * oblivious
