"""Apply a plan: claim its runs, and prepare each folder just before its run starts."""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from ..storage.locks import claim_runs, lock_planning
from ..storage.results import (
    REPLACED_FOLDER,
    RunFolder,
)
from ..storage.rows import read_facets, write_facets
from .planning import Action, PlannedRun


@dataclass
class RunQueue[AnyRun]:
    """The runs that a command has claimed, by their folders.

    Iteration prepares each run's folder, so take a run only when it can start. After a
    failure, the folders of the remaining runs are then unchanged.
    """

    root: Path
    runs: Mapping[Path, AnyRun]
    _plan: Mapping[Path, PlannedRun]
    _release: Callable[[Path], None]
    _announce: Callable[[str], None]
    _on_start: Callable[[AnyRun], None]

    def __iter__(self) -> Iterator[AnyRun]:
        for path, run in self.runs.items():
            with lock_planning(self.root):
                self._prepare(path)
                self._on_start(run)
            yield run

    def finish(self, path: Path) -> None:
        """Let other commands use a run that has ended."""
        # The client state of a run with a checkpoint is in use until the command ends.
        if not self._plan[path].run.settings.get("checkpoint"):
            self._release(path)

    def _prepare(self, path: Path) -> None:
        folder, action = RunFolder.named(str(path)), self._plan[path].action
        if action is Action.CONTINUE:
            folder.clear_error()
            folder.restore_wall_seconds()
            return
        # The row must keep its rates, even if this attempt fails before it writes them.
        config = folder.read_config()
        if action is Action.REPLACE:
            target = self._archive / path.relative_to(self.root)
            folder.move_to(target)
            self._announce(f"Moved the finished run to {target}")
        else:
            folder.clear()
        if config is not None:
            folder.write("config.json", config)

    @cached_property
    def _archive(self) -> Path:
        """A new result folder for all runs that this command replaces."""
        return create_archive(self.root)


def create_archive(root: Path) -> Path:
    """Return a new result folder in replaced/, with the labels of the rows."""
    paths = (root / REPLACED_FOLDER / str(n) for n in itertools.count(1))
    archive = next(path for path in paths if not path.exists())
    if rows := read_facets(root):
        write_facets(archive, rows)
    return archive


@contextmanager
def apply_plan[AnyRun](
    plan: Sequence[PlannedRun],
    runs: Sequence[AnyRun],
    root: Path,
    announce: Callable[[str], None],
    on_start: Callable[[AnyRun], None] = lambda _: None,
) -> Iterator[RunQueue[AnyRun]]:
    """Claim the runs that a plan does not keep, for a block that executes them.

    `runs` has one item for each of the plan. The caller must hold the planning lock
    when the block begins, and release that lock before it takes a run. `on_start` is
    called under the lock, once a run's folder is prepared.
    """
    steps, pending = {}, {}
    for step, run in zip(plan, runs, strict=True):
        if step.action is not Action.KEEP:
            steps[step.run.folder], pending[step.run.folder] = step, run
    claims = {folder: step.run.settings for folder, step in steps.items()}
    with claim_runs(root, claims) as release:
        yield RunQueue(root, pending, steps, release, announce, on_start)
