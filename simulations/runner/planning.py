"""Read a result folder, and decide what happens to each run.

Only `applying` changes the folder, and only afterwards, so a refused command changes
nothing.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from fl_lowrank.compare.paper.own_names import LABELS_FILE

from ..errors import SimulationError
from ..storage.client_state import STATE_FOLDER
from ..storage.fits import FITS_FILE
from ..storage.locks import LOCK_PREFIX, Claims
from ..storage.results import (
    NAMES_FILE,
    RUN_FILES,
    RunFolder,
    read_configs,
)
from .request import Request
from .resuming import RequestedRun, check_partitions

#: Patterns for all that a command or its report may overwrite or delete.
_OUR_NAMES = (
    *(*RUN_FILES, NAMES_FILE, STATE_FOLDER, "superlink.log", "summary.csv"),
    *("plot.png", "plot.pdf", "partition.png", "tradeoff*.png", "tradeoff*.pdf"),
    *("curves.png", "curves.pdf", "graph-*.png", "traffic.pdf", "traffic.png"),
    *("limits.png", "uplink.png", "uplink.pdf", "equal-bytes.png", "equal-bytes.pdf"),
    *(FITS_FILE, "protocol.txt"),
)


class Action(Enum):
    """What a command does with a run."""

    KEEP = auto()  # the run has all requested rounds
    CONTINUE = auto()  # from its checkpoint
    START = auto()  # in round 1; an unfinished attempt is discarded
    REPLACE = auto()  # as START, but the finished run first moves to replaced/


@dataclass(frozen=True)
class PlannedRun:
    """A requested run, and what the command does with it."""

    run: RequestedRun
    action: Action


def check_contents(root: Path, folders: Iterable[Path], *, resume: bool) -> None:
    """Refuse a folder that is in use without `resume`, or has another program's files.

    `folders` are those of the requested runs.
    """
    if not resume:
        names = {path.name for path in root.iterdir()} - {LABELS_FILE}
        if any(not name.startswith(LOCK_PREFIX) for name in names):
            raise SimulationError(
                f"{root} holds another run already: choose another --name, remove the "
                "folder, or continue that run with --resume."
            )
    elif Request.read(root) is None and not read_configs(root):
        names = {
            path.relative_to(root).as_posix()
            for folder in (root, *folders)
            for pattern in _OUR_NAMES
            for path in folder.glob(pattern)
        }
        if names:
            raise SimulationError(
                f"{root} holds no run to resume, and a new run would overwrite "
                f"{', '.join(sorted(names))}: choose another --name."
            )


def plan_runs(
    runs: Sequence[RequestedRun],
    root: Path,
    existing: Claims,
    compared: Collection[str],
) -> list[PlannedRun]:
    """Return the plan for each run, or raise `SimulationError` if runs would be mixed.

    `existing` has the settings of the folder's runs, and of those that other commands
    are about to start. Rows may differ in the `compared` settings.
    """
    for folder, settings in existing.items():
        for run in runs:
            run.check_comparable(folder, settings, compared)
    plan = [PlannedRun(run, _choose_action(run)) for run in runs]
    check_partitions([x.run for x in plan if x.action is not Action.KEEP], root)
    return plan


def _choose_action(run: RequestedRun) -> Action:
    if run.is_complete():
        return Action.KEEP
    if run.find_checkpoint() is not None:
        return Action.CONTINUE
    if RunFolder(run.current_folder).has_results():
        return Action.REPLACE
    return Action.START
