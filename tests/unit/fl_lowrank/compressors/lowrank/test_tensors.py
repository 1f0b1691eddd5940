"""Tests of `Tucker` and `TensorTrain`: error bounds, exactness and tensor views."""

import math

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import Contractive, Exact, Svd, TensorTrain, Tucker
from fl_lowrank.compressors.lowrank.matrix_shape import tensor_shape
from fl_lowrank.compressors.lowrank.tensor_format import TensorFormat
from fl_lowrank.compressors.lowrank.tucker import TUCKER
from fl_lowrank.numerics.linalg import orthonormal
from fl_lowrank.types import Coding, Field, Payload, Shape
from tests.support.compressing import count_values, encode, error, send
from tests.support.matrices import METHODS, harmonic

FORMATS: list[type[TensorFormat]] = [Tucker, TensorTrain]
SHAPES: list[Shape] = [(16, 8, 3, 3), (40, 24), (24, 40), (960,), (7, 11, 13)]


def normal(shape: Shape, key: int = 60) -> Tensor:
    return fll.rng.stream(key).normal(*shape).to(torch.float64)


def smooth(shape: Shape) -> Tensor:
    """Return a noisy Cauchy kernel, whose spectra decay in every unfolding."""
    dims = tensor_shape(shape, 3)
    grids = torch.meshgrid(*(torch.linspace(0, 1, n) for n in dims), indexing="ij")
    x = 1.0 / (0.1 + torch.stack(grids).sum(0))
    return (x + 1e-3 * normal(dims)).reshape(shape).to(torch.float64)


@pytest.mark.parametrize(
    ("shape", "order", "view"),
    [
        ((1024, 768), 2, (1024, 768)),
        ((1024, 768), 3, (32, 32, 768)),
        ((1024, 768), 4, (32, 32, 24, 32)),
        ((768,), 2, (24, 32)),
        ((64, 32, 3, 3), 3, (64, 32, 3, 3)),
        ((64, 32, 1, 1), 3, (8, 8, 32)),
        ((64, 64), 3, (64, 8, 8)),
        ((10, 101), 3, (2, 5, 101)),
        ((101,), 3, (101,)),
        ((7, 11), 10**30, (7, 11)),
        ((8,), 10**30, (2, 2, 2)),
        ((), 3, ()),
        ((1, 1), 3, ()),
        ((0, 6), 3, (0, 2, 3)),
    ],
)
def test_tensor_shape_splits_dimensions(shape: Shape, order: int, view: Shape) -> None:
    assert tensor_shape(shape, order) == view


@pytest.mark.parametrize("cls", FORMATS)
@pytest.mark.parametrize("order", [2, 3, 4])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_every_message_meets_the_accuracy(
    cls: type[TensorFormat], shape: Shape, order: int
) -> None:
    inputs = {
        "normal": normal(shape),
        "smooth": smooth(shape),
        "one hot": torch.zeros(math.prod(shape)).index_fill(0, torch.tensor(5), 1.0),
        "heavy": normal(shape) ** 5,
    }
    for name, flat in inputs.items():
        x = flat.reshape(shape).to(torch.float64)
        sizes = []
        for accuracy in (0.9, 0.3, 0.01):
            c = cls(accuracy=accuracy, order=order)
            assert c.guarantee(shape) == Contractive(1 - accuracy**2)
            assert error(x, send(c, x)) <= accuracy**2 * (1 + 1e-9), name
            sizes.append(count_values(encode(c, x)))
        assert sizes == sorted(sizes), name
        assert sizes[-1] <= x.numel()


@pytest.mark.parametrize("cls", FORMATS)
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_smooth_tensors_need_few_values(cls: type[TensorFormat], shape: Shape) -> None:
    x = smooth(shape)
    assert count_values(encode(cls(accuracy=0.05), x)) < 0.5 * x.numel()


@pytest.mark.parametrize("cls", FORMATS)
@pytest.mark.parametrize("rank", [1, 2, 5])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_fixed_ranks_meet_the_declared_bound(
    cls: type[TensorFormat], shape: Shape, rank: int
) -> None:
    c = cls(rank=rank)
    stated = c.guarantee(shape)
    assert isinstance(stated, Contractive)
    for x in (normal(shape), smooth(shape), normal(shape, 61).sign()):
        payload = encode(c, x)
        sizes = tuple(payload.tensor(name).numel() for name in payload.kind.inner)
        assert sizes == tuple(n for (n,) in c.inner_shapes(shape))
        assert error(x, send(c, x)) <= 1 - stated.delta


def test_tensor_train_bound_is_attained() -> None:
    """The worst case has a flat spectrum in each step of the decomposition."""
    x = orthonormal(normal((16, 12)))
    assert error(x, send(TensorTrain(rank=3, order=2), x)) == pytest.approx(1 - 3 / 12)
    # The 2 x 8 unfolding is flat, and so is the 2 x 4 unfolding of the kept row.
    x = torch.zeros(2, 2, 4, dtype=torch.float64)
    for i, (a, b) in enumerate([(0, 0), (0, 1), (1, 0), (1, 1)]):
        x[a, b, i] = 1.0
    c = TensorTrain(rank=1)
    assert c.guarantee((2, 2, 4)) == Contractive(1 / 4)
    assert error(x, send(c, x)) == pytest.approx(3 / 4)


@pytest.mark.parametrize("shape", [(40, 24), (24, 40)])
def test_a_train_of_order_two_is_the_truncated_svd(shape: Shape) -> None:
    x = normal(shape)
    for rank in (1, 4, 9):
        y, z = send(TensorTrain(rank=rank, order=2), x), send(Svd(rank), x)
        assert torch.allclose(y, z, atol=1e-9)


@pytest.mark.parametrize("cls", FORMATS)
def test_low_rank_tensors_are_sent_exactly(cls: type[TensorFormat]) -> None:
    core = normal((2, 3, 2))
    bases = (orthonormal(normal((n, r), n)) for n, r in ((12, 2), (10, 3), (8, 2)))
    x = torch.einsum("abc,ia,jb,kc->ijk", core, *bases)
    y = send(cls(rank=6), x)
    assert torch.allclose(x, y, atol=1e-9)
    assert count_values(encode(cls(accuracy=1e-6), x)) <= 12 + 24 + 30 + 16 + 60


@pytest.mark.parametrize("cls", FORMATS)
@pytest.mark.parametrize("shape", [(16, 8, 3, 3), (24, 40)])
def test_error_is_quasi_optimal(cls: type[TensorFormat], shape: Shape) -> None:
    """The error lies between the largest tail of an unfolding and the sum of all."""
    x = smooth(shape)
    rank = 2
    y = send(cls(rank=rank), x)
    dims = tensor_shape(shape, 3)
    view, tails = x.reshape(dims), []
    for k in range(len(dims)):
        rows = (
            view.movedim(k, 0).reshape(dims[k], -1)
            if cls is Tucker
            else view.reshape(math.prod(dims[: k + 1]), -1)
        )
        squares = torch.linalg.svdvals(rows).square()
        tails.append(float(squares[rank:].sum() / squares.sum()))
    assert max(tails) - 1e-12 <= error(x, y) <= sum(tails) + 1e-12


@pytest.mark.parametrize("cls", FORMATS)
@pytest.mark.parametrize("shape", [(), (0,), (0, 3), (101,), (1, 7), (2, 2)])
def test_tensor_is_sent_dense_if_factors_are_not_smaller(
    cls: type[TensorFormat], shape: Shape
) -> None:
    x = normal(shape)
    for c in (cls(rank=2), cls(accuracy=0.5)):
        assert c.guarantee(shape) == Exact()
        assert torch.equal(send(c, x), x)
    full = normal((5, 6, 7))
    assert torch.equal(send(cls(accuracy=1e-6), full), full)


@pytest.mark.parametrize(
    "compressor", [*METHODS, Tucker(rank=2), TensorTrain(rank=2)], ids=str
)
@pytest.mark.parametrize(
    ("dtype", "magnitude", "slack"),
    [
        (torch.float16, 3e-6, 0.1),
        (torch.float16, 60000.0, 1e-2),
        (torch.bfloat16, 1e30, 5e-2),
        (torch.float32, 1e-40, 1e-3),
        (torch.float32, 1e30, 1e-5),
        (torch.float64, 1e-300, 1e-9),
        (torch.float64, 1e300, 1e-9),
    ],
)
def test_factorizations_handle_extreme_magnitudes(
    compressor: fll.Compressor, dtype: torch.dtype, magnitude: float, slack: float
) -> None:
    x = harmonic(40, 24) if compressor in METHODS else smooth((16, 8, 3, 3))
    plain = error(x, send(compressor, x))
    scaled = (x / x.abs().max() * magnitude).to(dtype)
    assert error(scaled, send(compressor, scaled)) <= plain + slack


@pytest.mark.parametrize("cls", FORMATS)
def test_quantizing_the_factors_adds_little_error(cls: type[TensorFormat]) -> None:
    x = smooth((32, 16, 3, 3))
    plain = error(x, send(cls(rank=3), x))
    coded = fll.parse(f"{cls(rank=3)} >> sparse_dithering(nu=0.001)")
    assert plain < error(x, send(coded, x)) < plain + 0.01


def test_decoding_does_not_depend_on_the_norm_of_the_bases() -> None:
    """The decoder normalizes the bases, because the sender may choose their norms."""
    x = normal((12, 10, 8))
    payload = encode(Tucker(rank=3), x)
    fields = dict(payload.fields)
    fields["bases"] = Field(Coding.RAW, 1e-3 * payload.tensor("bases"))
    scaled = Payload(TUCKER, payload.shape, payload.dtype, fields)
    assert torch.allclose(fll.decode(payload), fll.decode(scaled), atol=1e-12)
