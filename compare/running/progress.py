"""The progress of a run, on standard error."""

import sys
import time

from rich import progress
from rich.console import Console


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
    """Context manager for one line of progress, which a terminal updates.

    A log or a notebook gets one line at the start, and one at the end.
    """

    def __init__(self, title: str) -> None:
        self._title = title
        self._begin = time.monotonic()
        # In a notebook, rich would ask for the package ipywidgets.
        self._console = Console(stderr=True, force_jupyter=False)
        self._bar = progress.Progress(
            progress.TimeElapsedColumn(),
            progress.TextColumn("{task.description}", markup=False),
            console=self._console,
            refresh_per_second=2,
            transient=True,
            redirect_stdout=False,
            disable=not self._console.is_interactive,
        )
        self._task = self._bar.add_task(title, total=None)

    def __enter__(self) -> Progress:
        if self._bar.disable:
            show(f"{self._title}started\n")
        self._bar.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._bar.stop()

    def show_status(self, status: str) -> None:
        """Replace the end of the line."""
        self._bar.update(self._task, description=f"{self._title}{status}")

    def show_notice(self, text: str) -> None:
        """Show a text above the line."""
        self._console.out(text.rstrip(), highlight=False)

    def finish(self, *, has_failed: bool) -> None:
        """Show the outcome, which stays when the line is erased."""
        outcome = "failed" if has_failed else f"{time.monotonic() - self._begin:.0f} s"
        self.show_notice(f"{self._title}{outcome}")
