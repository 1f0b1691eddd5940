"""Which arrays the patterns of the settings select."""

import pytest

from fl_lowrank.plan.facts import Patterns

NAMES = "a.weight", "a.running_mean", "a.running_var", "b.running_mean", "moving_mean"


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        (Patterns(), NAMES[1:4]),
        (Patterns(rules=("a.*", "*")), NAMES[1:4]),
        (Patterns(rules=("a.*", "*"), compresses_statistics=True), NAMES[3:4]),
        (Patterns(rules=("*_mean", "*"), compresses_statistics=True), NAMES[2:3]),
        (Patterns(rules=("*", "a.*"), compresses_statistics=True), NAMES[1:4]),
        (Patterns(exact=("moving_*", "a.weight")), NAMES[1:]),
    ],
)
def test_a_rule_overrides_only_the_statistics_that_it_names(patterns, expected):
    assert tuple(filter(patterns.is_statistic, NAMES)) == expected
