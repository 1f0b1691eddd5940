"""How long a fallback lasts, and when compression gets another try."""

import pytest

from fl_lowrank.strategies.messaging.recovery import _CLOSING_ROUNDS
from fl_lowrank.strategies.messaging.recovery_states import (
    Action,
    Failure,
    Fallback,
    Phase,
    Probe,
    State,
    Success,
    step,
)

WORKED = State(has_worked=True)
FAILURE = Failure(
    was_lossy=True, was_approximate=True, has_good_model=True, has_new_error=False
)
SUCCESS = Success(
    follows_lossy=False, had_good_model=True, begins_round=True, is_closing=False
)
OUTAGE = FAILURE, FAILURE, Probe.FAILED
ROLLBACK = FAILURE, FAILURE, Probe.PASSED, FAILURE


def measure_pauses(state, *episodes):
    """Return how many good rounds end the fallback after each list of outcomes."""
    lengths = []
    for outcomes in episodes:
        for outcome in outcomes:
            state, _ = step(state, outcome)
        lengths.append(0)
        while state.fallback and lengths[-1] < 100:
            state, _ = step(state, SUCCESS)
            lengths[-1] += 1
    return lengths


def test_a_pause_doubles_with_each_failed_try():
    assert measure_pauses(WORKED, *[[FAILURE]] * 3) == [1, 2, 4]


def test_pauses_are_longer_if_compression_has_never_worked():
    assert measure_pauses(State(), [FAILURE], [FAILURE]) == [5, 10]


@pytest.mark.parametrize(("num_good_rounds", "length"), [(9, 2), (10, 1)])
def test_ten_good_rounds_reset_the_length(num_good_rounds, length):
    later = [*[SUCCESS] * num_good_rounds, FAILURE]
    assert measure_pauses(WORKED, [FAILURE], later) == [1, length]


def test_an_outage_resets_the_length():
    assert measure_pauses(WORKED, [FAILURE], OUTAGE, [FAILURE]) == [1, 1, 1]


def test_a_rollback_shares_the_pause_of_its_first_failure():
    assert measure_pauses(WORKED, [FAILURE], ROLLBACK) == [1, 2]


def test_a_rollback_lasts_if_compression_has_never_worked():
    assert measure_pauses(State(), ROLLBACK) == [100]


def test_the_last_rounds_have_a_try_unless_a_rollback_has_helped():
    closing = SUCCESS._replace(is_closing=True)
    assert measure_pauses(WORKED, [FAILURE, closing]) == [0]
    assert measure_pauses(WORKED, [*ROLLBACK, closing]) == [1]


@pytest.mark.parametrize("num_rounds", [1, 2, 3, *range(8, 41)])
def test_a_run_ends_with_a_valid_model_although_each_try_harms_it(num_rounds):
    """Compressed updates are harmful from round 4 on; the first rollback is in 8."""
    state, is_harmed, num_tries = WORKED, False, 0
    for round_ in range(1, num_rounds + 1):
        if state.phase is Phase.PROBE_DUE:
            state, _ = step(state, Probe.PASSED)
        elif is_harmed:
            state, action = step(state, FAILURE)
            is_harmed = action is not Action.ROLL_BACK
        else:
            is_harmed = round_ > 3 and state.fallback is not Fallback.UNCOMPRESSED
            num_tries += is_harmed
            is_closing = num_rounds - round_ <= _CLOSING_ROUNDS
            state, _ = step(state, SUCCESS._replace(is_closing=is_closing))
    assert not is_harmed
    assert (num_tries > 1) == (num_rounds >= 15)
