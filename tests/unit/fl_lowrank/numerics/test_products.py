"""Tests that results stay accurate if the user lowers PyTorch's matmul precision."""

from collections.abc import Iterator

import pytest
import torch

from fl_lowrank import parse, rng
from fl_lowrank.compressors import decoders
from fl_lowrank.numerics.products import (
    exact_product,
    ordered_sum,
    product,
    product_dtype,
)

#: Compressors that multiply matrices, and are exact for a tensor of rank 2.
EXACT = (
    "svd(rank=2)",
    "rsvd(rank=2)",
    "powersgd(rank=2, num_iterations=2)",
    "tucker(rank=2)",
    "tensor_train(rank=2)",
    "rotated(identity())",
)
#: A sum of n terms errs by at most n times float32's unit roundoff, and the longest
#: sums over `low_rank_tensor` have 6 * 30 terms.
MAX_SQUARED_ERROR = (6 * 30 * torch.finfo(torch.float32).eps / 2) ** 2


@pytest.fixture
def _reduced_matmul_precision() -> Iterator[None]:
    """Allow TF32 on GPUs, and bfloat16 on CPUs that support it."""
    torch.set_float32_matmul_precision("medium")
    yield
    torch.set_float32_matmul_precision("highest")


def low_rank_tensor(device: str) -> torch.Tensor:
    """Return a tensor of shape (20, 6, 30) whose unfoldings all have rank 2."""
    a, b, c = (rng.stream(1, n).normal(n, 2).double() for n in (20, 6, 30))
    # Multiply in float64, because rounding would raise the rank.
    return torch.einsum("ir,jr,kr->ijk", a, b, c).float().to(device)


DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)]


@pytest.mark.usefixtures("_reduced_matmul_precision")
@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("spec", EXACT)
def test_guarantees_hold_with_reduced_matmul_precision(spec: str, device: str) -> None:
    x = low_rank_tensor(device)
    compressor = parse(spec)
    state = compressor.init(tuple(x.shape))
    payload, _ = compressor.encode(x, state, rng.stream(2))
    y = decoders.decode(payload)
    error = (y.double() - x.double()).square().sum() / x.double().square().sum()
    assert float(error) < MAX_SQUARED_ERROR


def test_operands_rounded_to_tf32_exceed_the_limit() -> None:
    x = low_rank_tensor("cpu")
    rounded = x.half().float()  # float16 has the 11 significant bits of TF32
    assert (rounded - x).square().sum() / x.square().sum() > 100 * MAX_SQUARED_ERROR


@pytest.mark.usefixtures("_reduced_matmul_precision")
@pytest.mark.parametrize("device", DEVICES)
def test_sums_are_accurate_with_reduced_matmul_precision(device: str) -> None:
    x = low_rank_tensor(device)
    payload, _ = parse("svd(rank=2)").encode(x, {}, rng.stream(2))
    total = torch.zeros_like(x)
    decoders.accumulate([payload, payload], [0.25, 0.5], total)
    torch.testing.assert_close(total, 0.75 * x, rtol=1e-5, atol=1e-5)


def test_matmul_precision_setting_is_read_but_not_changed() -> None:
    x = torch.ones(2, 2)
    backend = torch.backends.mkldnn.matmul
    assert product_dtype(x) == torch.float32
    try:
        for precision in ("bf16", "tf32"):
            backend.fp32_precision = precision
            assert product_dtype(x) == torch.float64
            assert product(x, x).dtype == torch.float32
            assert backend.fp32_precision == precision
    finally:
        backend.fp32_precision = "none"
    assert product_dtype(x) == torch.float32
    assert product_dtype(x.bfloat16()) == torch.bfloat16


@pytest.mark.parametrize("count", [1, 8, 700])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_exact_product_does_not_depend_on_summation_order(
    dtype: torch.dtype, count: int
) -> None:
    """Rows span nearly the whole range of magnitudes of float32."""
    a = (
        rng.stream(1).normal(512, count).to(dtype)
        * torch.logspace(-30, 30, 512)[:, None]
    )
    b = rng.stream(2).normal(count, 300).to(dtype)
    found = exact_product(a, b, dtype)
    order = rng.stream(3).subset(count, count).flip(0)
    assert torch.equal(exact_product(a[:, order], b[order], dtype), found)
    wide = a.double() @ b.double()
    bound = a.double().norm(dim=1, keepdim=True) * b.double().norm(dim=0)
    # Each factor keeps half of the bits that the sum leaves for a product.
    rounded = 2.0 * count**0.5 * 2.0 ** -((53 - (count - 1).bit_length()) // 2)
    allowed = rounded if dtype == torch.float32 else rounded**2
    allowed += torch.finfo(dtype).eps
    assert float(((found - wide) / bound).abs().max()) < allowed


def test_exact_product_handles_extreme_values_and_empty_matrices() -> None:
    for number in (0.0, 5e-324, 1e-300, 1.0, 1e150):
        a = torch.full((2, 3), number, dtype=torch.float64)
        found = exact_product(a, torch.ones(3, 2, dtype=torch.float64), a.dtype)
        torch.testing.assert_close(found, torch.full_like(found, 3 * number))
    for m, k, n in ((2, 0, 3), (0, 2, 3), (2, 3, 0)):
        empty = exact_product(torch.ones(m, k), torch.ones(k, n), torch.float32)
        assert torch.equal(empty, torch.zeros(m, n))


def test_ordered_sum_matches_sum() -> None:
    for count in range(6):
        x = torch.arange(3.0 * count).reshape(count, 3)
        assert torch.equal(ordered_sum(x), x.sum(0))
