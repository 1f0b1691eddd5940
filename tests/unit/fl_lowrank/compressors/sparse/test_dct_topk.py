"""Tests of `DctTopK` against SciPy's DCT, and of its decoder on invalid input."""

import itertools
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.fft import dct, dctn, idctn
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import Coding, Contractive, DctTopK, Field
from fl_lowrank.compressors.sparse import dct_topk
from fl_lowrank.errors import InputError, WireError
from tests.support.compressing import error, send, signs

RNG = fll.rng.stream(0, "dct")


def compress_with_scipy(x: Tensor, k: int, chunk: int) -> Tensor:
    """Apply the definition, one chunk at a time."""
    matrix = x.double().reshape(len(x) if x.dim() > 1 else 1, -1).numpy()
    out = np.empty_like(matrix)
    for i, j in itertools.product(*(range(0, n, chunk) for n in matrix.shape)):
        part = np.s_[i : i + chunk, j : j + chunk]
        coefficients = dctn(matrix[part], type=2, norm="ortho")
        coefficients.flat[np.argsort(-np.abs(coefficients), axis=None)[k:]] = 0.0
        out[part] = idctn(coefficients, type=2, norm="ortho")
    return torch.from_numpy(out).reshape(x.shape)


@pytest.mark.parametrize(
    ("shape", "k", "chunk"),
    [
        ((), 1, 64),
        ((1009,), 5, 64),
        ((200, 1), 5, 64),
        ((128, 192), 32, 64),
        ((65, 131), 32, 64),
        ((16, 3, 5, 5), 3, 8),
        ((300, 260), 100, 256),
        ((130, 2200), 32, 64),  # several tiles in both directions
    ],
    ids=str,
)
def test_decoded_tensor_matches_scipy(
    shape: tuple[int, ...], k: int, chunk: int
) -> None:
    x = RNG.normal(*shape)
    expected, compressor = compress_with_scipy(x, k, chunk), DctTopK(k=k, chunk=chunk)
    torch.testing.assert_close(
        send(compressor, x.double()), expected, rtol=0, atol=1e-11
    )
    torch.testing.assert_close(send(compressor, x), expected.float(), rtol=0, atol=1e-5)
    payload, _ = compressor.encode(x, {}, RNG)
    assert compressor.inner_shapes(shape) == (payload.tensor("values").shape,)


@pytest.mark.parametrize("n", [2, 3, 37, 64, 256])
def test_basis_matches_scipy(n: int) -> None:
    expected = dct(np.eye(n), norm="ortho", axis=0)
    np.testing.assert_allclose(dct_topk._build_basis(n), expected, rtol=0, atol=1e-15)


def test_fraction_applies_to_each_chunk() -> None:
    payload, _ = DctTopK(fraction=0.01).encode(RNG.normal(64, 74), {}, RNG)
    columns = payload.tensor("indices") % 74
    assert [int((columns < 64).sum()), int((columns >= 64).sum())] == [41, 7]


def test_bound_is_attained_by_coefficients_of_equal_magnitude() -> None:
    x = torch.from_numpy(idctn(signs(4096).double().view(64, 64), norm="ortho"))
    assert DctTopK(k=32).guarantee((64, 64)) == Contractive(32 / 4096)
    assert error(x, send(DctTopK(k=32), x)) == pytest.approx(1 - 32 / 4096, abs=1e-9)


def test_smooth_tensor_has_a_far_smaller_error_than_with_topk() -> None:
    ramp = torch.linspace(0.0, 3.0, 128)
    x = (ramp[:, None] + 2.0 * ramp).sin()
    assert error(x, send("dct_topk(k=32)", x)) < 0.001
    assert error(x, send("topk(k=128)", x)) > 0.9


def test_quantizer_receives_the_coefficients() -> None:
    """The errors of the two stages are orthogonal, so they add up."""
    x, chain = RNG.normal(64, 128), fll.parse("dct_topk(k=32) >> natural()")
    sparse, quantized = send("dct_topk(k=32)", x), send(chain, x)
    assert chain.guarantee((64, 128)).delta == pytest.approx(32 / 4096 * 8 / 9)
    added = float((quantized - sparse).square().sum() / x.square().sum())
    assert error(x, quantized) == pytest.approx(error(x, sparse) + added, abs=1e-6)
    assert 0.0 < error(sparse, quantized) <= 1 / 9
    assert len(fll.pack(chain.encode(x, {}, RNG)[0])) < 64 * 2 + 40


def test_error_feedback_delivers_the_whole_update() -> None:
    """Each round sends 32 more coefficients of each chunk of 256."""
    x = RNG.normal(32, 48)
    residual = x.clone()
    for _ in range(256 // 32):
        residual -= send(DctTopK(k=32, chunk=16), residual)
    assert float(residual.abs().max()) < 1e-5


def test_zero_chunks_cost_nothing() -> None:
    x = torch.zeros(128, 128)
    x[64:, :64] = RNG.normal(64, 64)
    payload, _ = DctTopK(k=9).encode(x, {}, RNG)
    assert payload.count("values") == 9
    assert not fll.decode(payload)[:64].any()


def test_large_coefficients_are_widened_or_rejected() -> None:
    """The first coefficient of a constant chunk is 64 times its entries."""
    x = torch.full((64, 64), 60000.0, dtype=torch.float16)
    assert torch.equal(send(DctTopK(k=1), x), x)
    with pytest.raises(InputError, match=r"dct_topk: .* would overflow"):
        DctTopK(k=1).encode(torch.full((64, 64), 1e38), {}, RNG)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("chunk", torch.tensor([n])) for n in (-1, 0, 1, 257, 2**62)),
        ("chunk", torch.tensor([], dtype=torch.int64)),
        ("chunk", torch.tensor([8, 8])),
        ("values", torch.ones(2)),
        ("values", torch.ones(3, dtype=torch.int64)),
        ("values", torch.tensor([1.0, 1.0, math.nan])),
    ],
)
def test_forged_fields_are_rejected(name: str, value: Tensor) -> None:
    payload, _ = DctTopK(k=3).encode(RNG.normal(5, 6), {}, RNG)
    fields = {**payload.fields, name: Field(payload.fields[name].coding, value)}
    with pytest.raises(WireError):
        fll.decode(fll.unpack(fll.pack(replace(payload, fields=fields))))


def test_huge_forged_coefficients_saturate() -> None:
    payload, _ = DctTopK(k=3).encode(RNG.normal(5, 6), {}, RNG)
    values = Field(Coding.RAW, torch.full((3,), 1e308, dtype=torch.float64))
    y = fll.decode(replace(payload, fields={**payload.fields, "values": values}))
    assert float(y.abs().max()) == torch.finfo(torch.float32).max
