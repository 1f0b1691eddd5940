"""Usual numbers of examples, which clients weigh by in a sum of memories."""

from __future__ import annotations

import pytest

from fl_lowrank.feedback_state.update_statistics import TypicalNumExamples


def learned(*rounds: dict[str, float]) -> TypicalNumExamples:
    examples = TypicalNumExamples()
    for found in rounds:
        examples.record(found)
    return examples


def test_numbers_that_vary_or_shrink_are_followed() -> None:
    examples = learned(*5 * [{"a": 10.0, "b": 5.0}, {"a": 10.0, "b": 20.0}])
    assert examples.of("a") == pytest.approx(10.0)
    assert examples.of("b") == pytest.approx(10.0, rel=0.5)
    assert examples.of("c") == 0.0
    examples = learned({"a": 1000.0}, *60 * [{"a": 10.0}])
    assert examples.of("a") == pytest.approx(10, rel=0.2)


def test_typical_examples_survive_a_restart() -> None:
    examples = learned({"a": 10, "b": 30}, {"a": 20})
    assert TypicalNumExamples.from_state_dict(examples.state_dict()) == examples
    assert (
        TypicalNumExamples.from_state_dict(None) == TypicalNumExamples()
    )  # of an older checkpoint
