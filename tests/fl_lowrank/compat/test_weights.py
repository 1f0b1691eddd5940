"""In trainings up to release 0.5 errors are in units of a client's usual examples."""

from __future__ import annotations

import pytest

from fl_lowrank.feedback import EF, EF21
from fl_lowrank.feedback_state.server import AppliedUpdate, ServerFeedbackState
from fl_lowrank.feedback_state.update_statistics import TypicalNumExamples


@pytest.mark.parametrize(
    ("feedback", "weighted", "individually", "expected"),
    [
        (EF(), True, False, 40.0),
        # Moments have the weight with which they began.
        (EF(), True, True, 80.0),
        (EF(), False, False, 1.0),
        (EF(), False, True, 1.0),
        (EF21(), True, False, 80.0),
    ],
)
def test_weight_of_a_client_that_has_taken_a_turn(
    feedback: EF | EF21, weighted: bool, individually: bool, expected: float
) -> None:
    memories = ServerFeedbackState(
        feedback,
        clients={"a": AppliedUpdate(7, 80.0, 1)},  # half of all clients took part in it
        examples=TypicalNumExamples({"a": (40.0, 3)}),
        weighted=weighted,
    )
    assert memories.client_weight("a", individually=individually) == expected
