"""Lets Flower's ``Strategy.start`` wait on the clock of a test grid.

Flower's loop calls ``monotonic`` and ``sleep`` itself. Their replacements use the real
clock unless the loop polls a test grid, directly or through wrappers.
"""

import math
import sys
import time
from importlib import import_module

from ...flower.polling_loop import find_polling_loop
from ...flower.private_names import LOOP_MODULE, Private


class LoopClock:
    """The virtual time of a test grid, on which computing takes no time."""

    def __init__(self) -> None:
        self.now = 0.0

    def find_deadline(self) -> float:
        """Return until when Flower's loop polls this clock's grid, if it does."""
        loop = find_polling_loop()
        return loop.deadline if loop and _find_clock() is self else math.inf

    def skip_wait(self) -> None:
        """End the wait of Flower's loop after a poll, since no further reply comes."""
        if (deadline := self.find_deadline()) < math.inf:
            self.now = deadline


class PulledClock(LoopClock):
    """A clock that its grid advances during a pull, to the next event."""

    def skip_wait(self) -> None:
        """Do nothing, since the next pull waits."""


def _find_clock() -> LoopClock | None:
    loop = find_polling_loop()
    clock = getattr(loop.grid, "loop_clock", None) if loop else None
    return clock if isinstance(clock, LoopClock) else None


def _monotonic() -> float:
    clock = _find_clock()
    return time.monotonic() if clock is None else clock.now


def _sleep(seconds: float) -> None:
    if (clock := _find_clock()) is None:
        time.sleep(seconds)
    else:
        clock.skip_wait()


def _replace_clock() -> None:
    """Replace both functions or none, since they must share one clock."""
    import_module("flwr.serverapp.strategy")  # which imports the loop's module
    names = getattr(sys.modules.get(LOOP_MODULE), "__dict__", {})
    if names.keys() >= {"monotonic", "sleep"}:
        names.update(monotonic=_monotonic, sleep=_sleep)
    else:
        Private.LOOP_CLOCK.warn()


_replace_clock()
