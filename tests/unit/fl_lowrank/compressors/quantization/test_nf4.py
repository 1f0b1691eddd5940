"""Tests of `Nf4` against its definition and ``bitsandbytes``, and on invalid input."""

import warnings
from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.stats import norm
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import Field, Nf4
from fl_lowrank.compressors.quantization.nf4 import LEVELS, SCALE_LEVELS
from fl_lowrank.errors import WireError
from tests.support.compressing import error, send, signs

RNG = fll.rng.stream(0, "nf4")
DTYPES = (torch.float16, torch.bfloat16, torch.float32)


def round_to_nearest(values: np.ndarray, levels: Tensor) -> np.ndarray:
    table = levels.double().numpy()
    return table[np.abs(values[:, None] - table).argmin(1)]


def quantize_with_numpy(x: Tensor, block: int, double_quant: bool) -> Tensor:
    """Apply the definition in float64, one block at a time."""
    flat = x.double().reshape(-1).numpy()
    blocks = np.split(flat, range(block, len(flat), block))
    scales = np.array([np.abs(values).max() for values in blocks])
    units = [
        round_to_nearest(b / s, LEVELS) for b, s in zip(blocks, scales, strict=True)
    ]
    if double_quant:
        groups = np.split(scales - scales.mean(), range(256, len(scales), 256))
        scales = scales.mean() + np.concatenate(
            [
                round_to_nearest(g / abs(g).max(), SCALE_LEVELS) * abs(g).max()
                for g in groups
            ]
        )
    out = np.concatenate([u * s for u, s in zip(units, scales, strict=True)])
    return torch.from_numpy(out).reshape(x.shape)


def count_bits(compressor: Nf4, x: Tensor) -> float:
    return 8 * len(fll.pack(compressor.encode(x, {}, RNG)[0])) / x.numel()


def test_levels_are_quantiles_of_the_normal_distribution() -> None:
    """The outermost quantile is midway between those for 15 and for 16 equal bins."""
    last = 1 - (1 / 30 + 1 / 32) / 2
    negative = -norm.ppf(np.linspace(last, 0.5, 8))
    positive = norm.ppf(np.linspace(0.5, last, 9))[1:]
    expected = np.concatenate((negative, positive)) / norm.ppf(last)
    np.testing.assert_allclose(LEVELS, expected, rtol=0, atol=3e-7)


def test_scale_levels_are_within_the_assumed_distance_of_any_value() -> None:
    """The guarantee of double quantization relies on this distance."""
    assert len(SCALE_LEVELS.unique()) == 256
    values = np.linspace(-1.0, 1.0, 4001)
    assert np.abs(round_to_nearest(values, SCALE_LEVELS) - values).max() < 0.0071


@pytest.mark.parametrize("double_quant", [False, True])
@pytest.mark.parametrize(
    ("shape", "block"), [((130,), 64), ((16, 3, 5, 5), 7), ((150, 131), 64)], ids=str
)
def test_decoded_tensor_matches_the_definition(
    shape: tuple[int, ...], block: int, double_quant: bool
) -> None:
    x = RNG.normal(*shape)
    expected = quantize_with_numpy(x, block, double_quant)
    for scale in (1e-200, 1.0, 1e200):
        y = send(Nf4(block, double_quant), x.double() * scale) / scale
        torch.testing.assert_close(y, expected, rtol=1e-6, atol=0)


@pytest.mark.parametrize("double_quant", [False, True])
@pytest.mark.parametrize("dtype", DTYPES)
def test_values_and_size_match_bitsandbytes(
    dtype: torch.dtype, double_quant: bool
) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # its import uses deprecated parts of PyTorch
        peer = pytest.importorskip("bitsandbytes.functional")
    x, compressor = RNG.normal(256, 320).to(dtype), Nf4(double_quant=double_quant)
    codes, state = peer.quantize_4bit(
        x, blocksize=64, quant_type="nf4", compress_statistics=double_quant
    )
    expected, found = peer.dequantize_4bit(codes, state), send(compressor, x)
    if double_quant:  # its CPU kernel does not always select the nearest 8-bit level
        assert error(expected, found) < 1e-6
    else:
        assert torch.equal(found, expected)
    assert error(x, found) == pytest.approx(error(x, expected), rel=1e-3)
    bits = 8 * (codes.nbytes + state.absmax.nbytes) / x.numel()
    assert 0.95 * bits < count_bits(compressor, x) <= bits


def test_gaussian_error_and_size_are_as_documented() -> None:
    x = RNG.normal(1 << 17)
    for compressor, bits in ((Nf4(), 4.5), (Nf4(double_quant=True), 4.127)):
        assert error(x, send(compressor, x)) < 0.01
        assert 0.95 * bits < count_bits(compressor, x) <= bits


@pytest.mark.parametrize("block", [2, 8, 64, 4096])
def test_bound_is_attained_by_a_peak_and_equal_midpoints(block: int) -> None:
    errors = []
    for midpoint in (LEVELS[1:] + LEVELS[:-1]) / 2:
        x = midpoint.repeat(block)
        x[0] = 1.0
        errors.append(error(x, send(Nf4(block), x)))
    bound = 1 - Nf4(block).guarantee((block,)).delta
    assert bound - 1e-5 < max(errors) <= bound
    assert Nf4().guarantee((64,)).delta == pytest.approx(0.88, abs=0.005)


def test_double_quantization_never_amplifies_a_small_block() -> None:
    """Scales far below the mean are rounded to values that are many times too large."""
    sizes = torch.cat((torch.ones(100), torch.logspace(-8, -2, 155), torch.zeros(1)))
    x = signs(256 * 64).view(256, 64) * sizes[:, None]
    plain = quantize_with_numpy(x[:-1], 64, double_quant=True)
    assert float(((plain - x[:-1]).norm(dim=1) / x[:-1].norm(dim=1)).max()) > 100.0
    y = send(Nf4(double_quant=True), x)
    assert bool(((y - x).norm(dim=1) <= x.norm(dim=1)).all())
    assert error(x, y) < 1e-3


@pytest.mark.parametrize("double_quant", [False, True])
def test_zeros_stay_zero(double_quant: bool) -> None:
    x = RNG.normal(10, 64)
    x[3], x[:, ::5] = 0.0, 0.0
    assert not send(Nf4(double_quant=double_quant), x)[x == 0.0].any()


@pytest.mark.parametrize("double_quant", [False, True])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("layout", torch.tensor([0, 0])),
        ("layout", torch.tensor([64, 2**62])),
        ("layout", torch.tensor([32, 0])),
        ("layout", torch.tensor([64])),
        ("scales", torch.ones(0)),
        ("scales", torch.ones(4)),
        ("scales", torch.ones(2, dtype=torch.int64)),
        ("scale_codes", torch.tensor([0, 1, 256])),
        ("scale_codes", torch.tensor([0, 1, -1])),
        ("scale_codes", torch.tensor([0, 1])),
        ("codes", torch.full((130,), 16)),
        ("codes", torch.full((130,), -1)),
        ("codes", torch.full((130,), 2**40)),
        ("codes", torch.full((129,), 3)),
    ],
)
def test_forged_fields_are_rejected(
    name: str, value: Tensor, double_quant: bool
) -> None:
    payload, _ = Nf4(double_quant=double_quant).encode(RNG.normal(130), {}, RNG)
    fields = {**payload.fields, name: Field(payload.fields[name].coding, value)}
    with pytest.raises(WireError, match="nf4: invalid payload"):
        fll.decode(fll.unpack(fll.pack(replace(payload, fields=fields))))
