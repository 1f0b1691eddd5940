"""The progress of a run, on standard error."""

from __future__ import annotations

import shutil
import sys
import time

_STATUS_WIDTH = 30


def show(text: str) -> None:
    """Write a text at once, without a line break."""
    print(text, end="", file=sys.stderr, flush=True)


def show_time_left(num_runs: int, seconds_per_run: float) -> None:
    """Say how long the other runs will take, if they are as fast as the first."""
    seconds = num_runs * seconds_per_run
    if seconds < 90:
        duration = f"{seconds:.0f} s"
    elif seconds < 90 * 60:
        duration = f"{seconds / 60:.0f} minutes"
    else:
        duration = f"{seconds / 3600:.1f} hours"
    show(
        f"The other {num_runs} runs will take about {duration}, plus the time of "
        "compression. Ctrl-C reports the finished ones.\n"
    )


class Progress:
    """One line of progress, which terminals and notebooks update."""

    def __init__(self, title: str) -> None:
        self._title = title
        self._is_live = sys.stderr.isatty() or "ipykernel" in sys.modules
        self._begin = time.monotonic()
        show(title)

    def show_status(self, status: str) -> None:
        """Replace the end of the line."""
        if self._is_live:
            line = f"\r{self._title}{status:{_STATUS_WIDTH}}"
            show(line[: shutil.get_terminal_size().columns])

    def show_notice(self, text: str) -> None:
        """Show a text below the line, and begin the line again."""
        show(f"\n{text.rstrip()}\n{self._title}")

    def finish(self, *, has_failed: bool) -> None:
        """End the line with the outcome."""
        self.show_status("")
        outcome = "failed" if has_failed else f"{time.monotonic() - self._begin:.0f} s"
        show(f"\r{self._title}{outcome}\n" if self._is_live else f"{outcome}\n")
