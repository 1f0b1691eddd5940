"""Progress display for long-running measurements."""

from collections.abc import Iterator, Sequence

from rich import progress
from rich.console import Console


class Progress:
    """Context manager that shows the current task on stderr, if that is a terminal.

    A single line is updated in place, and erased at the end.

    Parameters
    ----------
    doing : str
        Description of the first task.
    """

    def __init__(self, doing: str) -> None:
        console = Console(stderr=True, force_jupyter=False)
        self._bar = progress.Progress(
            progress.TimeElapsedColumn(),
            progress.TextColumn("{task.description}", markup=False),
            console=console,
            refresh_per_second=1,  # drawing takes time from the measurements
            transient=True,
            redirect_stdout=False,
            disable=not console.is_interactive,
        )
        self._task = self._bar.add_task(doing, total=None)

    def __enter__(self) -> Progress:
        self._bar.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._bar.stop()

    def over(self, texts: Sequence[str]) -> Iterator[str]:
        """Yield the spec strings one by one, showing each with its position."""
        for number, text in enumerate(texts, 1):
            doing = f"{number} of {len(texts)}: {text}"
            self._bar.update(self._task, description=doing, refresh=True)
            yield text
