"""Finds the loop in which Flower's ``Strategy.start`` pushes and polls.

That loop keeps its timeout to itself, so a grid can only read it from the call stack.
Without the loop, a caller must treat its pushes and pulls like those of any other loop.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from flwr.app import Message

from .internals import calling_frames

#: The module and the name of the function that has the loop.
LOOP_MODULE = "flwr.serverapp.strategy.strategy_utils"
_LOOP_NAME = "send_and_receive"


class PollingLoop(NamedTuple):
    """One call of Flower's loop, which pushes once and polls until a deadline.

    Attributes
    ----------
    grid : Grid
        The grid that the strategy has received.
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
    """Return the innermost call of Flower's loop in this thread, if there is one."""
    for frame in calling_frames():
        is_loop = frame.f_code.co_name == _LOOP_NAME
        if is_loop and frame.f_globals.get("__name__") == LOOP_MODULE:
            values = frame.f_locals
            return PollingLoop(
                values.get("grid"),
                values.get("messages", ()),
                values.get("timeout"),
                values.get("deadline", math.inf),
            )
    return None


def find_pushing_loop(messages: Sequence[Message]) -> PollingLoop | None:
    """Return Flower's loop, if these are the messages that it is pushing.

    A ClientApp on a test grid also runs inside that loop, and may push other messages.
    """
    loop = find_polling_loop()
    if loop is None or not {*map(id, messages)} <= {*map(id, loop.messages)}:
        return None
    return loop
