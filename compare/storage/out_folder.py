"""The folder of ``--out``, which keeps finished runs and earlier results.

The report, ``logs`` and ``kept-runs`` belong to the latest call. A call that cannot add
to them first moves them to a new folder ``earlier-N``.
"""

import inspect
import itertools
import json
import re
import secrets
import shutil
import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from fl_lowrank.compressors.plugins import BUILTIN_NAMES
from fl_lowrank.compressors.registry import CLASSES
from fl_lowrank.runtime.files import write_atomically

from ..equal_bytes.fitting import RowFit
from ..imports import Import, select_imports
from ..paper.own_names import LABELS_FILE
from ..record import Call, RunRecord
from ..running.progress import show
from ..running.workspace import Workspace
from ..wording import join_names
from .origin import Origin
from .written import (
    KEPT,
    LOGS,
    SERIES_FILE,
    UNREADABLE,
    list_results,
    list_run_files,
    select_results,
)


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
    rows : list
        The settings that the latest call has asked for, by `name_files`.
    fits : dict
        The values that ``--uplink-bytes`` has fitted, by `name_files`.
    refused : list
        The settings whose compressor the error feedback has refused, by `name_files`.
    runs : list
        The stems of the files of all runs that have started.
    owns_folder : bool
        See `is_only_for_results`.
    """

    origin: Origin
    seeds: int
    start: str = ""
    plain_seconds: float = 0.0
    changed_files: list[str] = field(default_factory=list)
    id: str = field(default_factory=secrets.token_hex)
    rows: list[str] = field(default_factory=list)
    fits: dict[str, RowFit] = field(default_factory=dict)
    refused: list[str] = field(default_factory=list)
    runs: list[str] = field(default_factory=list)
    owns_folder: bool = False


class OutFolder:
    """Opens a folder for runs of the given origin, and says what it keeps or moves."""

    def __init__(
        self,
        path: Path,
        origin: Origin,
        seeds: int,
        rows: Sequence[str],
        *,
        owns_folder: bool,
    ) -> None:
        self._path = path.resolve()
        self.own_folders = self._path / LOGS, self._path / KEPT
        series = _read_series(path)
        if series is None:
            change = "the folder has no runs that this version can reuse"
        elif not (change := series.origin.describe_change(origin)):
            if seeds < series.seeds:
                change = "this call has fewer seeds"
            elif not set(series.rows) <= set(rows):
                change = "this call omits earlier settings"
                if edited := series.origin.list_edited_imports(origin):
                    change = f"--import {join_names(edited)} has changed"
        if change:
            earlier = _move_results(path)
            series = _restore_runs(path, origin)
            if earlier:
                outcome = "Writing a new report" if series else "Starting over"
                show(f"{outcome}, since {change}. Moved the results to {earlier}.\n")
        self.series = series or Series(origin, seeds)
        self.series.seeds, self.series.rows = seeds, list(rows)
        self.series.owns_folder = owns_folder
        self.series.origin.add_call(origin)
        for folder in self.own_folders:
            folder.mkdir(parents=True, exist_ok=True)
        self.keep_series()

    def keep_series(self) -> None:
        """Store what the runs have in common."""
        self._write(SERIES_FILE, asdict(self.series))

    def load_run(self, stem: str) -> RunRecord | None:
        """Return a finished run, or None if it has to run."""
        try:
            stored = json.loads((self._path / KEPT / f"{stem}.json").read_bytes())
            if stored["series"] != self.series.id:
                return None
            record = RunRecord(**stored["run"])
            record.calls = [Call(**call) for call in stored["run"]["calls"]]
            record.reported = {
                metric: {int(round_): value for round_, value in curve.items()}
                for metric, curve in record.reported.items()
            }
        except UNREADABLE:
            return None
        return record

    def begin_run(self, stem: str) -> Path:
        """Note that a run starts, and return the path of its log."""
        self.series.runs = sorted({*self.series.runs, stem})
        self.keep_series()
        return self._path / LOGS / f"{stem}.log"

    def record_files(
        self, workspace: Workspace, changed_files: list[str], imports: Sequence[Import]
    ) -> None:
        """Store what a run with some `imports` has imported, written and changed."""
        own = {path for x in imports for path in x.sources}
        self.series.origin.add_observations(workspace, own)
        self.series.changed_files = changed_files
        self.keep_series()

    def keep_run(self, stem: str, record: RunRecord) -> None:
        """Store the series, and a run unless it has failed."""
        self.keep_series()
        if not record.error:
            content = {"series": self.series.id, "run": asdict(record)}
            self._write(f"{KEPT}/{stem}.json", content)

    def _write(self, name: str, content: dict[str, Any]) -> None:
        write_atomically(self._path / name, [json.dumps(content).encode()])


def name_files(
    name: str, settings: Mapping[str, str], imports: Sequence[Import]
) -> str:
    """Return the start of the file names of a setting, which identifies its runs.

    Another ``--import`` may give a compressor's name another meaning, so the files of
    custom compressors count too, and so does the content of their `imports`.
    """
    specs = " ".join(settings.values())
    words = re.findall(r"\w+", specs.lower())
    custom = sorted((CLASSES.keys() & words) - BUILTIN_NAMES)
    files = [inspect.getfile(CLASSES[word]) for word in custom]
    stem = re.sub(r"\W+", "-", name)[:40].strip("-")
    if not settings:
        return stem
    sources = sorted(
        y for x in select_imports(imports, specs) for y in x.sources.items()
    )
    identity = repr((name, sorted(settings.items()), files, sources))
    return f"{stem}-{zlib.crc32(identity.encode()):08x}"


def is_only_for_results(folder: Path, outputs: Collection[Path]) -> bool:
    """Return whether a folder had no other files when a comparison first used it.

    `outputs` are the files to which the command's output is redirected.
    """
    if series := _read_series(folder):
        return series.owns_folder
    files = {path for path in folder.rglob("*") if path.is_file()}
    return files <= {*select_results(files), *outputs, folder / LABELS_FILE}


def _read_series(folder: Path) -> Series | None:
    try:
        stored = json.loads((folder / SERIES_FILE).read_bytes())
        fits = {key: RowFit(**fit) for key, fit in stored.get("fits", {}).items()}
        return Series(**stored | {"origin": Origin(**stored["origin"]), "fits": fits})
    except UNREADABLE:
        return None


def _move_results(folder: Path) -> Path | None:
    """Move the results to a new subfolder, and return it; None if there are none."""
    names = list_results(folder)
    if not set(names) - {Path(SERIES_FILE)}:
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
    source = max(matching, key=lambda x: len(list_run_files(x)))
    for name in list_run_files(source):
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copy2(source / name, folder / name)
    return matching[source]
