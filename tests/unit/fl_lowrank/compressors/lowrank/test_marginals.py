"""Tests of `Marginals`, which sends one value per row and column of a tensor."""

import torch

import fl_lowrank as fll
from fl_lowrank import Marginals
from fl_lowrank.model.codec import ModelCodec, layout_of
from tests.support.compressing import error, send

RNG = fll.rng.stream(0, "marginals")


def second_moments(m: int, n: int, key: int = 0) -> torch.Tensor:
    """Return nearly rank-1 squares that span six decades, with some zero rows."""
    draw = RNG.child(str(key))
    scales = torch.exp(3.0 * draw.normal(m, 1)) * torch.exp(
        draw.child("n").normal(1, n)
    )
    v = scales * (1.0 + 0.1 * draw.child("v").normal(m, n)).square()
    v[::7] = 0.0
    return v


def test_square_roots_are_close_and_only_zero_rows_decode_to_zero() -> None:
    v = second_moments(60, 40)
    y = send(Marginals(), v)
    assert torch.equal(y == 0.0, v == 0.0)
    ratio = (y / v)[v > 0.0].sqrt()
    assert float((ratio - 1.0).square().mean()) < 0.15**2
    assert error(v.sqrt(), y.sqrt()) < 0.02


def test_message_takes_less_than_a_byte_per_row_and_column() -> None:
    payload, _ = Marginals().encode(second_moments(600, 400), {}, RNG)
    assert len(fll.pack(payload)) < 1000


def test_tensors_of_any_scale_share_a_message() -> None:
    tensors = {
        "matrix": 1e-30 * second_moments(30, 20, 1),
        "bias": 1e20 * (RNG.child("bias").normal(50).square() + 0.01),
        "zeros": torch.zeros(5),
        "scalar": torch.tensor(7.0),
    }
    data, _ = ModelCodec("*: marginals()").encode(tensors, {}, RNG)
    found = ModelCodec.decode(data, layout_of(tensors))
    for name in ("bias", "scalar"):  # these are quantized entry by entry
        assert torch.allclose(found[name], tensors[name], rtol=0.12)
    assert error(tensors["matrix"].sqrt(), found["matrix"].sqrt()) < 0.02
    assert not found["zeros"].any()


def test_negative_values_decode_to_zero() -> None:
    x = torch.tensor([4.0, -4.0])
    assert torch.allclose(send(Marginals(), x), x.clamp(min=0.0), rtol=0.12)
