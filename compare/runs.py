"""`Schedule`: chooses the runs of a comparison, and starts them one by one."""

import re
import time
from dataclasses import dataclass
from pathlib import Path

from fl_lowrank.errors import SettingError

from .app import App
from .comparison import Comparison
from .job import Job
from .missed_paths import find_missed_path
from .out_folder import OutFolder
from .pairing import DEFAULTS
from .phrases import format_count
from .process import run_job
from .progress import Progress, show, show_time_left
from .record import CONTROL, PLAIN, AppError, RunRecord
from .scripts import Scripts
from .workspace import Workspace

_REPETITION = f"{PLAIN} again"
_CONTROL_SETTINGS = {"uplink": "f16()", "downlink": None}
_FROM_CURRENT_FOLDER = (
    "The app needs {}, which is only in the current folder, so all runs now start in a "
    "copy of that folder. The copy protects only small files.\n"
)


@dataclass
class Schedule:
    """Adds runs to a comparison. The first one shows what the app lacks to compress."""

    comparison: Comparison
    app: App | Scripts
    workspace: Workspace
    out: OutFolder | None
    seeds: int
    control: bool

    def run_all(self) -> None:
        """Load the runs that are kept, and run the others."""
        comparison = self.comparison
        kept = self._load(1, PLAIN, 0)
        plain, seconds = self._resume(kept) if kept else self._run_first()
        comparison.runs[PLAIN] = [plain]
        comparison.num_clients = plain.num_clients
        comparison.match_tolerances()  # report an unknown metric now
        for metric in comparison.directions:
            comparison.match_metrics(metric, "direction")
        tried = [DEFAULTS | arguments for arguments in comparison.settings.values()]
        if plain.own_settings and plain.own_settings not in tried:
            comparison.settings = {"your settings": {}} | comparison.settings
        if not comparison.settings:
            raise SettingError("expected a preset or a spec string to try, found none")
        steps = list(enumerate(self._list_steps(), 1))[1:]
        records = [self._load(number, *step) for number, step in steps]
        missing = sum(record is None for record in records)
        if kept:
            count = format_count(1 + len(steps) - missing, "finished run")
            show(f"Reusing {count}.\n")
        if missing:
            show_time_left(missing, seconds)
        for (number, (name, seed)), record in zip(steps, records, strict=True):
            if record is None:
                record = self._run(number, name, self._create_job(name, seed, plain))
                self._keep(number, name, seed, record)
            if name == CONTROL:
                comparison.control_runs.append(record)
            elif name == _REPETITION:
                comparison.repetition = record
            else:
                comparison.runs.setdefault(name, []).append(record)

    def _list_steps(self) -> list[tuple[str, int]]:
        """Return the name and seed of each run. More seeds only add to the end."""
        names = [PLAIN, *self.comparison.settings, *([CONTROL] if self.control else [])]
        steps = [(name, seed) for seed in range(self.seeds) for name in names]
        steps.insert(len(names), (_REPETITION, 0))
        return steps

    def _run_first(self) -> tuple[RunRecord, float]:
        """Return the first plain run and its duration; find the folder to start in."""
        app, current = self.app, Path.cwd()
        begin = time.monotonic()
        plain = self._run(1, PLAIN, Job(app, None, 0))
        missed = isinstance(app, App) and find_missed_path(app, plain, current)
        if missed:
            show(_FROM_CURRENT_FOLDER.format(missed))
            self.workspace.start_in(current)
            begin = time.monotonic()
            first, plain = plain, self._run(1, PLAIN, Job(app, None, 0))
            last_line = first.error.rpartition("\n")[2]
            if plain.error and last_line not in plain.error:  # either may be the cause
                plain.error += f"\nIn the app's own folder, the error was: {last_line}"
        if plain.error:
            raise AppError(f"the app fails with plain Flower:\n{plain.error}")
        seconds = time.monotonic() - begin
        if self.out:
            self.out.series.start = str(current) if missed else ""
            self.out.series.plain_seconds = seconds
        self._keep(1, PLAIN, 0, plain)
        return plain, seconds

    def _resume(self, plain: RunRecord) -> tuple[RunRecord, float]:
        """Return what `_run_first` has returned in an earlier call."""
        assert self.out is not None
        series = self.out.series
        if series.start:
            self.workspace.start_in(Path(series.start))
        self.comparison.changed_files = series.changed_files
        return plain, series.plain_seconds

    def _create_job(self, name: str, seed: int, plain: RunRecord) -> Job:
        if name in (PLAIN, _REPETITION):
            return Job(self.app, None, seed)
        given = _CONTROL_SETTINGS if name == CONTROL else self.comparison.settings[name]
        settings = {**(given and DEFAULTS), **given, "seed": seed}
        wraps_loop = plain.has_own_loop and not plain.own_settings
        failures = plain.caught_exception, plain.late_error
        return Job(self.app, settings, seed, not plain.has_mod, wraps_loop, *failures)

    def _run(self, number: int, name: str, job: Job) -> RunRecord:
        title = f"Run {number} of {len(self._list_steps())}, {name}, seed {job.seed}: "
        stem = _name_run(number, name, job.seed)
        log = self.out.logs / f"{stem}.log" if self.out else None
        try:
            with Progress(title) as progress:
                record = run_job(job, self.workspace, progress, log)
        finally:
            found = self.workspace.list_changes(
                self.out.own_folders if self.out else ()
            )
            changed = sorted({*self.comparison.changed_files, *found})
            self.comparison.changed_files = changed
            if self.out:  # also after Ctrl-C, since the app may have written files
                self.out.record_files(self.workspace, changed)
        progress.finish(has_failed=bool(record.error))
        return record

    def _load(self, number: int, name: str, seed: int) -> RunRecord | None:
        return self.out.load_run(_name_run(number, name, seed)) if self.out else None

    def _keep(self, number: int, name: str, seed: int, record: RunRecord) -> None:
        if self.out:
            self.out.keep_run(_name_run(number, name, seed), record)


def _name_run(number: int, name: str, seed: int) -> str:
    """Return the stem of a run's files."""
    return re.sub(r"\W+", "-", f"{number} {name:.40} seed {seed}")
