"""The states of `Recovery`, and a pure function from each outcome to the next state.

If all clients fail, they first get the exact global model, which discards no progress.
If they fail on that too, either they have an outage, or compressed updates have harmed
the global model itself. A *probe* tells which: one client gets the last good model
again. Only if it trains that model, and all clients fail in the next round too, the run
returns to that model, and sends updates uncompressed.

A failure may be transient, so compression gets another try after a `Pause`. Only a
rollback is for good, in a run in which compression has never worked.
"""

from dataclasses import dataclass, replace
from enum import Enum, IntEnum, StrEnum, auto
from typing import NamedTuple

#: After this many good rounds with compression, the next pause is one round again.
_GOOD_ROUNDS = 10
#: The first pause of a compression that has never worked. It is longer than others,
#: since the next try is likely to cost a round.
_FIRST_PAUSE = 5


class Fallback(IntEnum):
    """How much of the compression is turned off."""

    NONE = 0
    #: No downlink compression and no step-ahead; updates are still compressed.
    EXACT_MODEL = 1
    UNCOMPRESSED = 2


class Phase(StrEnum):
    """How far the search for the cause of a failure has come."""

    TRAINING = auto()
    PROBE_DUE = auto()
    PROBE_PASSED = auto()
    #: Compression is not the cause, or the server can do no more; it awaits a success.
    OUTAGE = auto()


class Pause(NamedTuple):
    """How long a fallback holds. Its length doubles with each failed try.

    Attributes
    ----------
    length : int
        In rounds; 0 before the first pause, and after a reset.
    num_successes : int
        The rounds with updates since the fallback last changed.
    is_endless : bool
        Whether compression gets no further try.
    """

    length: int = 0
    num_successes: int = 0
    is_endless: bool = False


@dataclass(frozen=True)
class State:
    """All that decides the answer to an outcome.

    Attributes
    ----------
    has_worked : bool
        Whether clients have ever trained a model that held compressed updates.
    has_rollback_helped : bool
        Whether they have trained again after a return to the last good model.
    """

    fallback: Fallback = Fallback.NONE
    phase: Phase = Phase.TRAINING
    pause: Pause = Pause()  # noqa: RUF009 - a tuple is immutable
    has_worked: bool = False
    has_rollback_helped: bool = False


class Success(NamedTuple):
    """Clients have trained a model.

    Attributes
    ----------
    follows_lossy : bool
        Whether that model holds compressed updates.
    had_good_model : bool
        Whether the server had an earlier model to return to.
    begins_round : bool
        Whether it is the round's first success; a loop may report several.
    is_closing : bool
        Whether the run ends before another try could be repaired.
    """

    follows_lossy: bool
    had_good_model: bool
    begins_round: bool
    is_closing: bool


class Failure(NamedTuple):
    """All clients that have answered have raised an exception.

    Attributes
    ----------
    was_lossy : bool
        Whether compression has changed the last updates or the clients' models.
    was_approximate : bool
        Whether the downlink or the step-ahead can have changed the latter.
    has_good_model : bool
        Whether the server has an earlier model to return to.
    has_new_error : bool
        Whether a probe has failed, and clients now have another error than it had.
    """

    was_lossy: bool
    was_approximate: bool
    has_good_model: bool
    has_new_error: bool


class Probe(Enum):
    """What the app has made of the last good model."""

    PASSED = auto()
    FAILED = auto()


class Action(Enum):
    """What the server must do or log, beside following the new state."""

    NONE = auto()
    SEND_EXACT_MODEL = auto()
    SEND_PROBE = auto()
    ROLL_BACK = auto()
    #: Only a custom loop can repair its model.
    LEAVE_TO_LOOP = auto()
    EXCUSE_COMPRESSION = auto()


def step(state: State, outcome: Success | Failure | Probe) -> tuple[State, Action]:
    """Return the state after an outcome, and what the server must do."""
    match outcome:
        case Success():
            return _succeed(state, outcome), Action.NONE
        case Failure():
            return _fail(state, outcome)
        case Probe.PASSED:
            return replace(state, phase=Phase.PROBE_PASSED), Action.NONE
        case Probe.FAILED:
            return _give_up(state), Action.NONE


def _fail(state: State, failure: Failure) -> tuple[State, Action]:
    is_uncompressed = state.fallback is Fallback.UNCOMPRESSED
    match state.phase:
        case Phase.OUTAGE if failure.has_new_error and not is_uncompressed:
            # The outage may have hidden that the model is harmed too. While the errors
            # stay the same, a probe would only cost an update when the outage ends.
            return replace(state, phase=Phase.PROBE_DUE), Action.NONE
        case Phase.OUTAGE | Phase.PROBE_DUE:  # a probe waits for one of the trainers
            return state, Action.NONE
        case _ if is_uncompressed and failure.has_good_model:  # after a rollback
            return _give_up(state), Action.EXCUSE_COMPRESSION
        case _ if not failure.was_lossy:
            return _give_up(state) if state.fallback else state, Action.NONE
        case _ if not state.fallback and failure.was_approximate:
            return _fall_back(state, Fallback.EXACT_MODEL), Action.SEND_EXACT_MODEL
        case _ if not failure.has_good_model:
            return _give_up(state), Action.LEAVE_TO_LOOP
        case Phase.TRAINING:
            return replace(state, phase=Phase.PROBE_DUE), Action.SEND_PROBE
        case Phase.PROBE_PASSED:
            state = replace(state, phase=Phase.TRAINING)
            return _fall_back(state, Fallback.UNCOMPRESSED), Action.ROLL_BACK


def _fall_back(state: State, fallback: Fallback) -> State:
    """Turn more of the compression off. Both stages of one failure share a pause."""
    pause = state.pause
    if not state.has_worked and fallback is Fallback.UNCOMPRESSED:
        pause = pause._replace(is_endless=True)
    elif not state.has_worked:
        pause = pause._replace(length=max(2 * pause.length, _FIRST_PAUSE))
    elif not state.fallback or pause.length == 0:
        pause = pause._replace(length=max(2 * pause.length, 1))
    return replace(state, fallback=fallback, pause=pause._replace(num_successes=0))


def _give_up(state: State) -> State:
    """Wait for a success; a fallback that has not helped then ends."""
    num_successes = state.pause.num_successes
    is_endless = state.pause.is_endless and state.has_worked and num_successes > 0
    return replace(state, phase=Phase.OUTAGE, pause=Pause(0, num_successes, is_endless))


def _succeed(state: State, success: Success) -> State:
    if state.phase in (Phase.PROBE_DUE, Phase.PROBE_PASSED):
        state = _give_up(state)  # clients have failed on this very model before
    is_rolled_back = state.fallback is Fallback.UNCOMPRESSED and success.had_good_model
    has_helped = is_rolled_back and state.phase is Phase.TRAINING
    state = State(
        state.fallback,
        Phase.TRAINING,
        state.pause,
        state.has_worked or success.follows_lossy,
        state.has_rollback_helped or has_helped,
    )
    return _count_good_round(state, success) if success.begins_round else state


def _count_good_round(state: State, success: Success) -> State:
    """End the pause or reset its length, once enough rounds have succeeded."""
    pause = state.pause._replace(num_successes=state.pause.num_successes + 1)
    if not state.fallback or pause.is_endless:
        if pause.num_successes >= _GOOD_ROUNDS:
            pause = pause._replace(length=0)
    elif state.has_rollback_helped and success.is_closing:
        pass  # a try could leave the run with a model that clients cannot train
    elif pause.num_successes >= pause.length:
        state = replace(state, fallback=Fallback.NONE)
        pause = pause._replace(num_successes=0)
    return replace(state, pause=pause)
