"""Times the polls for replies, so that none is lost while it waits to be pulled.

The SuperLink drops a reply that has arrived in time as soon as its request expires.
The server must therefore also poll while it does other work.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

#: The shortest pause between two polls, in seconds.
MIN_POLL_SECONDS = 0.05


def compute_safe_pause(seconds_left: float) -> float:
    """Return the longest pause between two polls when a deadline is so far away."""
    return max(seconds_left / 2.0, MIN_POLL_SECONDS)


@contextmanager
def poll_in_background(poll: Callable[[], None], seconds: float) -> Iterator[None]:
    """Call ``poll`` at intervals in another thread, until the block ends.

    An exception ends the polls, and is raised after the block.
    """
    has_ended = Event()

    def repeat() -> None:
        while not has_ended.wait(seconds):
            poll()

    with ThreadPoolExecutor(1, "fl-lowrank-polls") as executor:
        polls = executor.submit(repeat)
        try:
            yield
        finally:
            has_ended.set()
        polls.result()
