"""Tests of the compressors on matrices that are hard to decompose."""

from collections.abc import Iterator
from itertools import count, product
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from fl_lowrank.errors import InputError
from fl_lowrank.rng import Rng
from tests.support.compressing import error, send

#: Compressors that use ``torch.linalg``, with a bound on the NMSE of every message.
LOW_RANK = {
    "svd(energy=0.9)": 0.1,
    "rsvd(energy=0.9)": 0.1,
    "powersgd(rank=2)": 1.0,
    "atomo(rank=2)": 110.0,
    "tucker(accuracy=0.3)": 0.09,
    "tensor_train(accuracy=0.3)": 0.09,
}
OTHERS = {
    "waterfill(ratio=0.01, nmse=0.003)": 0.003,
    "waterfill(relative=0.3)": 0.09,
    "eden_contractive(bits=2.0)": 1.0,
    "qsgd(levels=200)": 1.0,
    "natural_dithering(levels=12)": 1.0,
}
DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
SHAPES = ((80, 128), (128, 80), (33, 40), (100, 130), (200, 110), (3, 50))


def generate_matrices() -> Iterator[Tensor]:
    """Yield float64 matrices whose largest magnitude is 1."""
    for seed in count():
        rng = np.random.default_rng(seed)
        m, n = SHAPES[rng.integers(len(SHAPES))]
        normal = rng.normal(size=(m, n))
        starts = normal, normal, np.outer(normal[:, 0], normal[0]), np.ones((m, n))
        x = starts[rng.integers(len(starts))]
        x = degrade_rows(degrade_rows(x, rng).T, rng).T
        yield torch.from_numpy(x / np.abs(x).max()).contiguous()


def degrade_rows(x: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Keep the rows, zero most, repeat a few, or spread them over many magnitudes."""
    few = rng.integers(1, min(len(x), 20))
    choices = (
        x,
        x * (rng.permutation(len(x)) < few)[:, None],
        x[rng.integers(few, size=len(x))],
        x * 10.0 ** rng.uniform(-30, 0, (len(x), 1)),
    )
    return choices[rng.integers(len(choices))]


@pytest.mark.parametrize(("spec", "bound"), (LOW_RANK | OTHERS).items())
def test_error_is_bounded_at_every_scale(spec: str, bound: float) -> None:
    matrices = generate_matrices()
    for dtype, _ in product(DTYPES, range(2)):
        info = torch.finfo(dtype)
        for scale in (info.tiny, info.tiny**0.5, 1.0, info.max**0.5, info.max):
            x = (next(matrices) * scale).to(dtype)
            try:
                y = send(spec, x)
            except InputError:
                assert scale == info.max
                continue
            assert y.isfinite().all(), (dtype, scale)
            if scale > 1e-300:  # decoders round factors to multiples of 2e-308
                assert error(x, y) <= bound + info.eps, (dtype, scale)


def test_zero_rows_meet_the_error_target() -> None:
    """PyTorch's ``eigh`` fails on a sixth of these; the CPU decides on which."""
    for seed in range(32):
        x = 0.01 * Rng(seed).normal(80, 128)
        x[Rng(seed).uniform(80).argsort()[4 + seed % 16 :]] = 0.0
        assert error(x, send("waterfill(ratio=0.01, nmse=0.003)", x)) <= 0.003


@pytest.mark.parametrize("method", ["svd", "rsvd"])
def test_a_long_matrix_keeps_its_energy(method: str) -> None:
    """With few distinct values, the rounding errors of a sum do not cancel."""
    x = Rng(0).normal(1_000_000, 1).sign() + 0.04 * Rng(1).normal(1_000_000, 3).sign()
    assert error(x, send(f"{method}(energy=0.9995)", x)) <= 0.0005


def break_routine(
    patch: pytest.MonkeyPatch, library: Any, method: str, after: int = 0
) -> list[object]:
    """Make a decomposition fail after some calls; return the growing list of inputs."""
    routine = getattr(library.linalg, method)
    inputs = list[object]()

    def fail(a: object, **options: object) -> object:
        inputs.append(a)
        if len(inputs) > after:
            raise library.linalg.LinAlgError
        return routine(a, **options)

    patch.setattr(library.linalg, method, fail)
    return inputs


@pytest.mark.parametrize("spec", LOW_RANK)
def test_low_rank_compressors_fall_back_to_numpy(
    spec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    x = Rng(0).normal(40, 3) @ Rng(1).normal(3, 50)
    expected = send(spec, x)
    inputs = [break_routine(monkeypatch, torch, m) for m in ("eigh", "qr", "svd")]
    assert error(expected, send(spec, x)) < 1e-9
    assert any(inputs)


@pytest.mark.parametrize(
    ("method", "after"), [("eigh", 0), ("eigh", 3), ("qr", 1), ("cholesky", 0)]
)
def test_waterfill_meets_its_target_without_decompositions(
    method: str, after: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    x = Rng(0).normal(200, 55) @ Rng(1).normal(55, 300)
    break_routine(monkeypatch, torch, method, after)
    inputs = break_routine(monkeypatch, np, method)
    assert 0.008 < error(x, send("waterfill(nmse=0.01)", x)) <= 0.01
    assert inputs
