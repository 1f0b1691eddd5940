"""The second moment and the sampling of unbiased low-rank compressors."""

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import LowRankUnbiased, Unbiased
from fl_lowrank.compressors.lowrank.atomo import probabilities, systematic_sample
from fl_lowrank.compressors.lowrank.matrix_shape import matrix_shape
from fl_lowrank.compressors.lowrank.random_projection import hartley
from fl_lowrank.types import Shape
from tests.support.compressing import moments

SHAPES: list[Shape] = [(20, 48), (48, 20), (31, 31), (97,), (6, 2, 3, 3)]


def inputs(shape: Shape) -> dict[str, Tensor]:
    """Return dense and one-hot inputs, and one aligned with the Hartley transform."""
    count = fll.rng.stream(50).normal(*shape).numel()
    one_hot = torch.zeros(count)
    one_hot[count // 3] = 1.0
    wave = hartley(torch.eye(shape[-1]))[shape[-1] // 2].expand(shape)
    return {
        "normal": fll.rng.stream(50).normal(*shape),
        "one hot": one_hot.reshape(shape),
        "all equal": torch.ones(shape),
        "wave": wave.clone(),
    }


@pytest.mark.parametrize("rank", [1, 5])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_the_second_moment_is_n_over_r_for_every_input(shape: Shape, rank: int) -> None:
    """A two-sided test of 40 means, each of 100 draws, at 5 sigma."""
    m, n = matrix_shape(shape)
    zeta = max(m, n) / rank
    assert LowRankUnbiased(rank).guarantee(shape) == Unbiased(zeta)
    for name, x in inputs(shape).items():
        mean, sigma = moments(LowRankUnbiased(rank), x, 100)
        assert mean == pytest.approx(zeta - 1, abs=5 * sigma + 1e-5), name


@pytest.mark.parametrize("decay", [0.0, 0.5, 1.0, 4.0])
def test_systematic_sampling_matches_size_and_probabilities(decay: float) -> None:
    """Over 1,024 evenly spaced offsets, each position has its stated frequency."""
    values = torch.arange(1, 14, dtype=torch.float64) ** -decay
    for count in (1, 4, 9):
        inclusion = probabilities(values, count)
        seen = torch.zeros(13, dtype=torch.float64)
        for i in range(1024):
            kept = systematic_sample(inclusion, i / 1024)
            assert kept.numel() == count
            seen[kept] += 1 / 1024
        assert torch.allclose(seen, inclusion, atol=2 / 1024)
