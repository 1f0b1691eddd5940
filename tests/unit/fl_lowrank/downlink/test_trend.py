"""The change of the published model, which the downlink's step follows."""

import pytest

from fl_lowrank.downlink.target import Target
from fl_lowrank.downlink.trend import Trend
from tests.support.downlink_network import normal, to_model

START, CHANGE, OTHER = (normal(80, 60, seed=seed) for seed in range(3))


def measure_changes(*models):
    """Return the change of each pair of a round's number and a matrix."""
    trend, changes = Trend(), []
    for number, w in models:
        target = Target(to_model({"w": w, "frozen": OTHER.repeat(9, 1)}), (), number)
        change, trend = trend.measure_change(target)
        changes.append(change)
    return pytest.approx(changes, rel=0.2)  # estimated from projections


def test_the_change_is_per_round_and_ignores_frozen_arrays():
    models = [(i, START + 0.01 * i * CHANGE) for i in (0, 1, 5)]
    assert measure_changes(*models) == [0.0, 0.01, 0.01]


def test_an_unchanged_model_keeps_the_last_change():
    moved = START + 0.01 * CHANGE
    assert measure_changes((0, START), (1, moved), (2, moved)) == [0.0, 0.01, 0.01]


def test_a_jump_at_most_doubles_the_change():
    models = (0, START), (1, START + 0.01 * CHANGE), (2, OTHER)
    assert measure_changes(*models) == [0.0, 0.01, 0.02]


def test_the_nearest_model_of_the_last_round_counts():
    models = (0, START), (0, OTHER), (1, START + 0.01 * CHANGE)
    assert measure_changes(*models) == [0.0, 0.0, 0.01]
