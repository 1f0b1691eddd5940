"""Progress of the runs, for the terminal."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from rich.columns import Columns
from rich.console import Console, RenderableType
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.text import Text

from fl_lowrank.compare.paper.table import format_megabytes

from ..storage.results import Round, RunFolder

type OnRound = Callable[[Round], None]

_LINES_WITHOUT_TERMINAL = 10
#: Set by Jupyter, whose cells pose as terminals, but cannot move the cursor up.
_NOTEBOOK_VARIABLE = "JPY_PARENT_PID"


def _can_redraw(console: Console) -> bool:
    return console.is_terminal and _NOTEBOOK_VARIABLE not in os.environ


class RunMonitor:
    """Monitors a run's folder for new rounds."""

    def __init__(self, folder: Path, on_round: OnRound) -> None:
        self.folder = folder
        self._on_round = on_round
        self._num_reported = 0

    def report(self) -> None:
        """Pass each new round to the callback."""
        rounds = RunFolder(self.folder).read_rounds()
        for entry in rounds[self._num_reported :]:
            self._on_round(entry)
        self._num_reported = len(rounds)


class _Bars(Progress):
    """Shows the active runs, with their numbers on a second line to fit 80 columns."""

    def get_renderables(self) -> Iterator[RenderableType]:
        """Yield the lines of the runs that have begun, or else of the next run."""
        pending = [task for task in self.tasks if not task.finished]
        active = [task for task in pending if task.fields["numbers"]]
        for task in active or pending[:1]:
            yield Columns([Text(task.description), self.make_tasks_table([task])])
            yield Text(f"  {task.fields['numbers'] or 'starting'}")


class Display:
    """Shows progress bars in a terminal, and about ten lines per run otherwise."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._progress = _Bars(
            BarColumn(bar_width=20),
            TextColumn("round {task.completed}/{task.total}"),
            TimeElapsedColumn(),
            console=console,
            disable=not _can_redraw(console),
        )

    def __enter__(self) -> Display:
        self._progress.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._progress.stop()

    def track(self, name: str, num_rounds: int) -> RunDisplay:
        """Add a run to the display, and return the callback for its rounds."""
        return RunDisplay(self._console, self._progress, name, num_rounds)


class RunDisplay:
    """The callback that shows the progress of one run."""

    def __init__(
        self, console: Console, progress: Progress, name: str, num_rounds: int
    ) -> None:
        self._console = console
        self._progress = progress
        self._name = name
        self._num_rounds = num_rounds
        self._bytes_up = 0
        self._last_evaluation = ""
        self._task = progress.add_task(name, total=num_rounds, numbers="")

    def __call__(self, entry: Round) -> None:
        """Show a round, given as a line of rounds.jsonl."""
        number = entry["round"]
        self._bytes_up += entry["bytes_up"]
        numbers = f"uplink {format_megabytes(self._bytes_up)} MB"
        if "accuracy" in entry:
            scores = f"accuracy {entry['accuracy']:.1%}  loss {entry['loss']:.3f}"
            self._last_evaluation = f"  (round {number}: {scores})"
            numbers += f"  {scores}"
        else:
            numbers += self._last_evaluation
        self._progress.update(self._task, completed=number, numbers=numbers)
        has_bar = _can_redraw(self._console)
        every = max(1, self._num_rounds // _LINES_WITHOUT_TERMINAL)
        if number == self._num_rounds or (not has_bar and number % every == 0):
            line = f"{self._name}: round {number}/{self._num_rounds}  {numbers}"
            self._console.print(Text(line), soft_wrap=not has_bar)
