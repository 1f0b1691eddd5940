"""A reply's number of examples, and the typical ones that weight aggregated state."""

import pytest

from fl_lowrank.errors import WireError
from fl_lowrank.feedback_state.update_statistics import (
    TypicalNumExamples,
    read_num_examples,
)


def after_rounds(*rounds: dict[str, float]) -> TypicalNumExamples:
    examples = TypicalNumExamples()
    for counts in rounds:
        examples.record(counts)
    return examples


def test_typical_count_tracks_varying_and_shrinking_counts() -> None:
    examples = after_rounds(*5 * [{"a": 10.0, "b": 5.0}, {"a": 10.0, "b": 20.0}])
    assert examples.of("a") == pytest.approx(10.0)
    assert examples.of("b") == pytest.approx(10.0, rel=0.5)
    assert examples.of("c") == 0.0
    examples = after_rounds({"a": 1000.0}, *60 * [{"a": 10.0}])
    assert examples.of("a") == pytest.approx(10, rel=0.2)


def test_typical_examples_survive_a_restart() -> None:
    examples = after_rounds({"a": 10, "b": 30}, {"a": 20})
    assert TypicalNumExamples.from_state_dict(examples.state_dict()) == examples


@pytest.mark.parametrize(
    ("metrics", "words"),
    [
        ({}, "one MetricRecord .* found 0"),
        ({"a": {"n": 3}, "b": {"n": 3}}, "one MetricRecord .* found 2"),
        ({"a": {"loss": 3}}, "has no 'n'"),
        ({"a": {"n": -1}}, "found -1"),
        ({"a": {"n": float("nan")}}, "found nan"),
        ({"a": {"n": [3]}}, r"found \[3\]"),
    ],
)
def test_a_reply_without_one_valid_count_is_rejected(metrics, words: str) -> None:
    with pytest.raises(WireError, match=words):
        read_num_examples(metrics, "n")
