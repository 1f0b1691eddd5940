"""The benchmark of the limit on an update's norm."""

import pytest

from benchmarks import clipping


def test_lag_is_interpolated_between_rounds() -> None:
    plain, found = (
        clipping.Outcome(losses, 0.0, 0.0, 0.0)
        for losses in ([4.0, 3.0, 2.0, 1.0], [4.0, 3.5, 3.0, 2.5])
    )
    assert clipping.count_rounds_behind(found, plain) == 1.5


def test_plain_and_compressed_runs_draw_the_same_noise() -> None:
    plain, found = (clipping.train("privacy", x, 0, 2) for x in (None, "precise"))
    assert found.losses == pytest.approx(plain.losses, rel=1e-3)
    assert found.bytes_up < plain.bytes_up / 2
