"""Tests for top-k selection from sampled candidates, compared with a full sort."""

import math

import numpy as np
import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.numerics.entries import (
    largest,
    narrowest_int_dtype,
    powers_of_two,
    topk_candidates,
)


def oracle(x: Tensor, k: int) -> Tensor:
    """Select the top k with a stable sort, so that ties keep their order."""
    order = torch.sort(x.to(torch.float64).abs(), descending=True, stable=True).indices
    chosen = order[:k].sort().values
    return chosen[x[chosen] != 0]


def inputs(d: int) -> dict[str, Tensor]:
    normal = fll.rng.stream(50).normal(d)
    position = torch.arange(d)
    return {
        "normal": normal,
        "heavy": normal**5,
        "equal": normal.sign(),
        "three sizes": (2 * normal).round().clamp(-3, 3),
        "sparse": torch.where(normal > 2.5, normal, 0.0),
        "zero": torch.zeros(d),
        "the sample sees little": torch.where(position % 6 == 1, normal, 1e-3 * normal),
        "the sample sees too much": torch.where(position % 6 == 0, normal, 0.0),
        "not contiguous": fll.rng.stream(51).normal(2 * d)[::2],
        "subnormal": normal * 1e-40,
    }


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32])
@pytest.mark.parametrize("d", [5, 1000, 100_003])
def test_largest_matches_a_stable_sort(dtype: torch.dtype, d: int) -> None:
    for name, x in inputs(d).items():
        x = x.to(dtype)
        for k in {1, 3, d // 100 + 1, d // 4 + 1, d - 1, d}:
            assert torch.equal(largest(x, k), oracle(x, k)), (name, k)


def test_float64_is_compared_in_full_precision() -> None:
    x = 1.0 + torch.arange(100_000, dtype=torch.float64) * 1e-15
    assert torch.equal(largest(-x, 100), torch.arange(99_900, 100_000))


def test_number_of_candidates_is_bounded() -> None:
    """The threshold is a sample entry that is almost never among the top k."""
    d, in_sample = 1 << 20, 1 << 14
    for name in ("normal", "heavy"):
        for k in (100, 10_000, 100_000):
            found, _ = topk_candidates(inputs(d)[name], k)
            expected = k * in_sample / d
            rank = expected + 5.0 * expected**0.5 + 5.0
            most = (rank + 4.0 * rank**0.5) * d / in_sample
            assert k <= found.numel() <= most


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_nan_is_a_candidate_even_if_the_sample_misses_it(device: str) -> None:
    x = torch.arange(100_000.0, device=device)
    x[12_345] = torch.nan
    assert 12_345 in topk_candidates(x, 10)[0].tolist()


@pytest.mark.parametrize("parts", [1, 2, 4, 32])
def test_powers_of_two(parts: int) -> None:
    numbers = range(-1022 * parts, 1024 * parts)
    found = powers_of_two(torch.tensor(numbers), parts)
    expected = [2.0 ** (n / parts) for n in numbers]
    np.testing.assert_allclose(found, expected, rtol=1e-13)
    assert (found.diff() > 0.0).all()
    assert found[::parts].tolist() == [2.0**n for n in range(-1022, 1024)]
    beyond = torch.tensor([-(1 << 40), 1 << 40])
    assert powers_of_two(beyond, parts).tolist() == [0.0, math.inf]


@pytest.mark.parametrize("bits", [8, 16, 32])
def test_the_narrowest_dtype_holds_both_signs(bits: int) -> None:
    most = 2 ** (bits - 1) - 1
    assert narrowest_int_dtype(most).itemsize == bits // 8
    assert narrowest_int_dtype(most + 1).itemsize == bits // 4
