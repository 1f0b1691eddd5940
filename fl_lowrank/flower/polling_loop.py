"""Finds the loop in which Flower's ``Strategy.start`` pushes and polls.

That loop keeps its timeout to itself, so a grid can only read it from the call stack.
Without the loop, a caller must treat its pushes and pulls like those of any other loop.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from flwr.app import Message

from .internals import find_call
from .private_names import SEND_AND_RECEIVE


class PollingLoop(NamedTuple):
    """One call of Flower's loop, which pushes once and polls until a deadline.

    Attributes
    ----------
    grid : Grid
        The grid that the strategy has received; None if the deadline is unknown.
    messages : sequence of Message
        What the loop pushes; empty once it polls.
    timeout : float, optional
        The argument of ``start``.
    deadline : float
        The end of the polls, by the loop's ``monotonic``; infinite during the push.
    """

    grid: Any
    messages: Sequence[Message]
    timeout: float | None
    deadline: float


def find_polling_loop() -> PollingLoop | None:
    """Return the innermost call of Flower's loop in this thread, if it has begun.

    Before that, the call lists its messages, which runs a strategy that yields them.
    """
    if (frame := find_call(SEND_AND_RECEIVE)) is None:
        return None
    values = frame.f_locals
    if not isinstance(messages := values.get("messages", []), list):
        return None
    has_deadline = "deadline" not in SEND_AND_RECEIVE.list_missing(frame.f_code)
    return PollingLoop(
        values.get("grid") if has_deadline else None,
        messages,
        values.get("timeout"),
        values.get("deadline", math.inf),
    )


def find_pushing_loop(messages: Sequence[Message]) -> PollingLoop | None:
    """Return Flower's loop, if these are the messages that it is pushing.

    A ClientApp on a test grid also runs inside that loop, and may push other messages.
    """
    loop = find_polling_loop()
    if loop is None or not {*map(id, messages)} <= {*map(id, loop.messages)}:
        return None
    return loop
