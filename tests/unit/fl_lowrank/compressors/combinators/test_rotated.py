"""Tests of `Rotated`: guarantees, state, and the effect of the rotation on outliers."""

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import (
    F16,
    Contractive,
    Identity,
    Natural,
    NoGuarantee,
    PowerSgd,
    RandK,
    Rotated,
    SparseDithering,
    SparseDitheringUnbiased,
    TopK,
    Unbiased,
)
from fl_lowrank.compressors import Eden
from fl_lowrank.errors import InputError
from fl_lowrank.numerics.hadamard import rotate
from fl_lowrank.rng import Rng
from tests.support.compressing import encode, error, moments, send


def spike(d: int = 600) -> torch.Tensor:
    x = torch.zeros(d)
    x[d // 2] = 5.0
    return x


def test_rotated_equals_inner_compressor_between_rotations() -> None:
    x = fll.rng.stream(1).normal(9, 23)
    c = Rotated(TopK(k=20))
    payload = encode(c, x, 2)
    y = rotate(x.reshape(-1), Rng(int(payload.tensor("seed"))))
    z = rotate(fll.decode(payload).reshape(-1), Rng(int(payload.tensor("seed"))))
    kept = y.abs().topk(20).indices
    expected = torch.zeros_like(y).index_put((kept,), y[kept])
    assert torch.allclose(z, expected, atol=1e-5)


def test_rotated_has_the_guarantee_of_the_inner_compressor() -> None:
    shape = (40, 24)
    assert Rotated(SparseDithering(0.3)).guarantee(shape) == Contractive(0.7)
    assert Rotated(RandK(k=60)).guarantee(shape) == Unbiased(16.0)
    assert Rotated(Natural()).guarantee(shape) == Natural().guarantee((960,))
    assert isinstance(Rotated(Eden()).guarantee(shape), NoGuarantee)
    # The inner compressor receives a vector, so its guarantee is that of (960,).
    inner = PowerSgd(rank=1)
    assert Rotated(inner).guarantee(shape) == (
        Contractive(1 - 2**-40)
        if isinstance(inner.guarantee((960,)), fll.Exact)
        else inner.guarantee((960,))
    )


def test_lossless_inner_compressor_is_exact_up_to_rounding() -> None:
    found = Rotated(Identity()).guarantee((5,))
    assert isinstance(found, Contractive)
    for d in (1, 2, 600, 5000):
        x = fll.rng.stream(3).normal(d) ** 3
        assert error(x, send(Rotated(Identity()), x)) <= 1 - found.delta


def test_rotation_spreads_outliers_over_all_entries() -> None:
    """After a rotation, every message carries a part of a single large entry."""
    x = spike()
    kept = Rotated(RandK(fraction=0.25))
    unrotated, _ = moments(RandK(fraction=0.25), x, 100)
    assert unrotated == pytest.approx(3.0, abs=1.0)
    values = [error(x, send(kept, x, i)) for i in range(20)]
    assert max(values) < 5.0
    assert min(values) > 1.0  # without the rotation, the error is either 1 or 9
    assert {round(error(x, send(RandK(fraction=0.25), x, i))) for i in range(20)} == {
        1,
        9,
    }


def test_variance_is_within_the_bound_of_the_inner_compressor() -> None:
    """Rotated entries are not midway between levels; 40 draws at 5 sigma."""
    mean, sigma = moments(Rotated(SparseDitheringUnbiased(0.25)), spike(), 40)
    assert 0.0 < mean <= 0.25 + 5 * sigma


def test_rotated_keeps_the_state_of_the_inner_compressor() -> None:
    c = Rotated(PowerSgd(rank=1))
    x = fll.rng.stream(4).normal(12, 10)
    state = c.init((12, 10))
    assert state.keys() == PowerSgd(rank=1).init((120,)).keys()
    _, after = c.encode(x, state, fll.rng.stream(5))
    assert after.keys() == state.keys()


def test_half_precision_is_rotated_in_float32() -> None:
    x = fll.rng.stream(6).normal(300).to(torch.float16)
    payload = encode(Rotated(F16()), x, 7)
    inner = payload.fields["inner"].value
    assert isinstance(inner, fll.Payload)
    assert (inner.dtype, payload.dtype) == (torch.float32, torch.float16)
    assert error(x, fll.decode(payload)) < 1e-6


def test_norm_that_overflows_the_dtype_is_rejected() -> None:
    x = torch.full((300,), 3e38)
    with pytest.raises(InputError, match=r"rotated: entries up to 3e\+38"):
        encode(Rotated(Identity()), x)
    assert torch.isfinite(send(Rotated(Identity()), x / 20)).all()
