"""The folder of ``--out``, which keeps finished runs and earlier results.

The report, ``logs`` and ``kept-runs`` belong to the latest call. A call that cannot add
to them first moves them to a new folder ``earlier-N``.
"""

import itertools
import json
import secrets
import shutil
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from fl_lowrank.runtime.files import write_atomically

from .origin import Origin
from .progress import show
from .record import SOURCES, Call, RunRecord
from .workspace import Workspace

_LOGS = "logs"
_KEPT = "kept-runs"
_SERIES = f"{_KEPT}/series.json"
_RUN_FILES = (f"{_KEPT}/*.json", f"{_LOGS}/*seed-*.log")
#: All that this or an earlier release writes. The folder may hold other files too.
_RESULTS = (
    "comparison.txt",
    "comparison.json",
    *(f"{source}-*.{suffix}" for source in SOURCES for suffix in ("png", "pdf")),
    *_RUN_FILES,
)
#: What a missing, damaged or foreign file causes.
_UNREADABLE = (OSError, ValueError, KeyError, TypeError, AttributeError)


@dataclass
class Series:
    """What the kept runs have in common.

    Attributes
    ----------
    seeds : int
        The number of seeds that the latest call has asked for.
    start : str
        The folder in whose copy the runs start, if that is not the app's.
    plain_seconds : float
        The duration of the first run.
    changed_files : list
        See `Comparison`.
    id : str
        Marks the runs, in case another command writes to the folder at the same time.
    """

    origin: Origin
    seeds: int
    start: str = ""
    plain_seconds: float = 0.0
    changed_files: list[str] = field(default_factory=list)
    id: str = field(default_factory=secrets.token_hex)


class OutFolder:
    """Opens a folder for runs of the given origin, and says what it keeps or moves."""

    def __init__(self, path: Path, origin: Origin, seeds: int) -> None:
        self._path = path.resolve()
        self.logs = self._path / _LOGS
        self.own_folders = self.logs, self._path / _KEPT
        series = _read_series(path)
        if series is None:
            change = "the folder has no runs that this version can reuse"
        elif not (change := series.origin.describe_change(origin)):
            change = "this call has fewer seeds" if seeds < series.seeds else ""
        if change:
            earlier = _move_results(path)
            series = _restore_runs(path, origin)
            if earlier:
                outcome = "Writing a new report" if series else "Starting over"
                show(f"{outcome}, since {change}. Moved the results to {earlier}.\n")
        self.series = series or Series(origin, seeds)
        self.series.seeds = seeds
        for folder in self.own_folders:
            folder.mkdir(parents=True, exist_ok=True)
        self._write(_SERIES, asdict(self.series))

    def load_run(self, stem: str) -> RunRecord | None:
        """Return a finished run, or None if it has to run."""
        try:
            stored = json.loads((self._path / _KEPT / f"{stem}.json").read_bytes())
            if stored["series"] != self.series.id:
                return None
            record = RunRecord(**stored["run"])
            record.calls = [Call(**call) for call in stored["run"]["calls"]]
            record.reported = {
                metric: {int(round_): value for round_, value in curve.items()}
                for metric, curve in record.reported.items()
            }
        except _UNREADABLE:
            return None
        return record

    def record_files(self, workspace: Workspace, changed_files: list[str]) -> None:
        """Store which files the runs have imported, written, and changed in place."""
        self.series.origin.add_observations(workspace)
        self.series.changed_files = changed_files
        self._write(_SERIES, asdict(self.series))

    def keep_run(self, stem: str, record: RunRecord) -> None:
        """Store the series, and a run unless it has failed."""
        self._write(_SERIES, asdict(self.series))
        if not record.error:
            content = {"series": self.series.id, "run": asdict(record)}
            self._write(f"{_KEPT}/{stem}.json", content)

    def _write(self, name: str, content: dict[str, Any]) -> None:
        write_atomically(self._path / name, [json.dumps(content).encode()])


def is_result(path: Path) -> bool:
    """Return whether a file is named like a result of this or another comparison."""
    return any(map(path.match, _RESULTS))


def _read_series(folder: Path) -> Series | None:
    try:
        stored = json.loads((folder / _SERIES).read_bytes())
        return Series(**stored | {"origin": Origin(**stored["origin"])})
    except _UNREADABLE:
        return None


def _list_files(folder: Path, patterns: tuple[str, ...]) -> list[Path]:
    return [x.relative_to(folder) for pattern in patterns for x in folder.glob(pattern)]


def _move_results(folder: Path) -> Path | None:
    """Move the results to a new subfolder, and return it; None if there are none."""
    names = _list_files(folder, _RESULTS)
    if not set(names) - {Path(_SERIES)}:
        return None
    targets = (folder / f"earlier-{number}" for number in itertools.count(1))
    target = next(path for path in targets if not path.exists())
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).move(target / name)
    return target


def _restore_runs(folder: Path, origin: Origin) -> Series | None:
    """Copy back the most runs of this origin that an earlier call has left.

    A mistyped option thus costs no finished runs.
    """
    matching = {
        earlier: series
        for earlier in folder.glob("earlier-*")
        if (series := _read_series(earlier))
        and not series.origin.describe_change(origin)
    }
    if not matching:
        return None
    source = max(matching, key=lambda x: len(_list_files(x, _RUN_FILES)))
    for name in _list_files(source, _RUN_FILES):
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copy2(source / name, folder / name)
    return matching[source]
