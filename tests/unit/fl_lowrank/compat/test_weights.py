"""Up to release 0.5, residuals are scaled by a client's typical example count."""

from dataclasses import replace

import pytest

from fl_lowrank.feedback import EF, EF21
from fl_lowrank.feedback_state.create import create_server_state
from fl_lowrank.feedback_state.server import AppliedUpdate
from fl_lowrank.feedback_state.update_statistics import TypicalNumExamples


@pytest.mark.parametrize(
    ("feedback", "weighted", "individually", "expected"),
    [
        (EF(), True, False, 40.0),
        # Moments keep their initial weight.
        (EF(), True, True, 80.0),
        (EF(), False, False, 1.0),
        (EF(), False, True, 1.0),
        (EF21(), True, False, 80.0),
    ],
)
def test_weight_of_a_client_with_an_applied_update(
    feedback: EF | EF21, weighted: bool, individually: bool, expected: float
) -> None:
    state = replace(
        create_server_state(feedback, None, None),
        clients={"a": AppliedUpdate(7, 80.0, 1)},  # half of the clients participated
        examples=TypicalNumExamples({"a": (40.0, 3)}),
        weighted=weighted,
    )
    assert state.client_weight("a", individually=individually) == expected


@pytest.mark.parametrize("feedback", [EF(), EF21()])
def test_a_first_individual_update_has_no_weight(feedback: EF | EF21) -> None:
    state = replace(create_server_state(feedback, None, None), weighted=True)
    assert state.client_weight("a", individually=True) == 1.0
