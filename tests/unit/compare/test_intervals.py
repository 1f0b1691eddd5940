"""The confidence interval of both commands."""

import pytest
from scipy import stats

from fl_lowrank.compare.intervals import compute_margin


@pytest.mark.parametrize("num_seeds", [2, 3, 11, 1000])
def test_the_margin_is_that_of_students_t(num_seeds):
    _, high = stats.t.interval(0.95, num_seeds - 1, scale=2 / num_seeds**0.5)
    assert compute_margin(2, num_seeds) == pytest.approx(high, rel=1e-6)
