"""Tests for `spread_indices`, which samples entries from all columns of a matrix."""

import numpy as np
import pytest

from fl_lowrank.sampling import spread_indices


@pytest.mark.parametrize("columns", [512, 784, 1000, 4096])
def test_sample_covers_most_columns(columns: int) -> None:
    indices = spread_indices(512 * columns, 2048)
    assert len(indices) == 2048
    assert (np.diff(indices) > 0).all()
    assert 0 <= indices[0] < indices[-1] < 512 * columns
    seen = len(np.unique(indices % columns))
    assert seen > 0.6 * min(columns, 2048)


def test_small_array_is_sampled_completely() -> None:
    for size in (0, 1, 300):
        assert spread_indices(size, 300).tolist() == list(range(size))
