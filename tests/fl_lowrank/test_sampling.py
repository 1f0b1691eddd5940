"""Some entries of a matrix come from all of its columns."""

from __future__ import annotations

import numpy as np
import pytest

from fl_lowrank.sampling import spread_indices


@pytest.mark.parametrize("columns", [512, 784, 1000, 4096])
def test_some_entries_of_a_matrix_stand_for_all_columns(columns: int) -> None:
    places = spread_indices(512 * columns, 2048)
    assert len(places) == 2048
    assert (np.diff(places) > 0).all()
    assert 0 <= places[0] < places[-1] < 512 * columns
    seen = len(np.unique(places % columns))
    assert seen > 0.6 * min(columns, 2048)


def test_few_entries_are_all_taken() -> None:
    for size in (0, 1, 300):
        assert spread_indices(size, 300).tolist() == list(range(size))
