"""`Schedule`: chooses the runs of a comparison, and starts them one by one."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from fl_lowrank.errors import SettingError

from .comparison import Comparison
from .equal_bytes.fitting import NOTHING_FITTED, RowFitter
from .equal_bytes.pilot import NUM_ROUNDS, UPLINK, Pilot, open_storage, read_pilot
from .feedback import NO_FEEDBACK, describe_fallback, is_refusal
from .imports import Import, select_imports
from .record import CONTROL, DEFAULTS, PLAIN, AppError, RunRecord, compute_message_bytes
from .running.app import App
from .running.failures import describe_plain_failure
from .running.job import Job
from .running.missed_paths import find_missed_path
from .running.process import run_job
from .running.progress import Progress, show, show_time_left
from .running.scripts import Scripts
from .running.workspace import Workspace
from .settings import Setting, SizedSettings, name_own_method
from .storage.out_folder import OutFolder, name_files
from .wording import format_count

#: The name and the seed of a run.
type Step = tuple[str, int]

_PILOT = "pilot"
_OWN = "your settings"
_REPETITION = f"{PLAIN} again"
_CONTROL_SETTINGS = {"uplink": "f16()", "downlink": None}
_FROM_CURRENT_FOLDER = (
    "The app needs {}, which is only in the current folder, so all runs now start in a "
    "copy of that folder. The copy protects only small files.\n"
)


@dataclass
class Schedule:
    """Adds runs to a comparison. The first one shows what the app lacks to compress.

    ``fixed`` has the settings that need no fit.
    """

    comparison: Comparison
    app: App | Scripts
    workspace: Workspace
    out: OutFolder | None
    seeds: int
    control: bool
    fixed: list[Setting]
    sized: SizedSettings
    imports: Sequence[Import]
    _own: Setting | None = None
    _refused: list[str] = field(default_factory=list)
    _records: dict[Step, RunRecord] = field(default_factory=dict)
    _plain_seconds: float = 0.0

    def run_all(self) -> None:
        """Load the runs that are kept, and run the others."""
        comparison = self.comparison
        if self.out:
            self.sized.fits = self.out.series.fits
            self._refused = self.out.series.refused
        self._update_comparison()
        kept = self._load(PLAIN, 0)
        plain, self._plain_seconds = self._resume(kept) if kept else self._run_first()
        self._add(PLAIN, 0, plain)
        comparison.num_clients = plain.num_clients
        comparison.match_tolerances()  # report an unknown metric now
        for metric in comparison.directions:
            comparison.match_metrics(metric, "direction")
        if comparison.metric:
            comparison.match_metrics(comparison.metric, "--metric")
        tried = [DEFAULTS | setting.arguments for setting in self.fixed]
        if plain.own_settings and plain.own_settings not in tried:
            self._own = Setting(name_own_method(plain.own_settings), {})
        num_updates = sum(call.kind.startswith("train") for call in plain.calls)
        with open_storage() as storage:
            fitter = RowFitter(
                cache(partial(self._run_pilot, storage)),
                lambda: num_updates / plain.num_clients,
                lambda text: show(f"{text}\n"),
            )
            self.sized.fit(fitter, comparison.runs)
            self._run_missing(num_reused=int(kept is not None))
            while self.sized.fit(fitter, comparison.runs) or self.sized.correct(
                fitter, comparison.runs, self._keep_fits
            ):
                self._run_missing()
        self._update_comparison()

    def _run_missing(self, num_reused: int = 0, *, is_announced: bool = False) -> None:
        """Load or run each step of the present settings that has no record yet."""
        self._keep_fits()
        self._update_comparison()
        if not self.comparison.settings:
            empty = "expected a preset or a spec string to try, found none"
            raise SettingError(NOTHING_FITTED if self.sized.uplinks else empty)
        steps = [step for step in self._list_steps() if step not in self._records]
        records = [self._load(*step) for step in steps]
        missing = records.count(None)
        num_reused += len(steps) - missing
        if num_reused and not is_announced:
            show(f"Reusing {format_count(num_reused, 'finished run')}.\n")
        if missing and not is_announced:
            show_time_left(missing, self._plain_seconds)
        for (name, seed), record in zip(steps, records, strict=True):
            if record is None:
                given = self._get_settings(name)
                record = self._run(name, self._create_job(name, given, seed))
                if is_refusal(record.error) and self._drop_feedback(name):
                    self._run_missing(is_announced=True)
                    return
                self._keep(name, seed, record)
            self._add(name, seed, record)

    def _drop_feedback(self, name: str) -> bool:
        """Let a setting run without error feedback; return whether that is allowed."""
        for setting in self.fixed:
            if setting.facets.label == name and not setting.facets.feedback:
                self._refused.append(setting.name_key(self.imports))
                show(f"{describe_fallback(name)}\n")
                return True
        return False

    def _add(self, name: str, seed: int, record: RunRecord) -> None:
        self._records[name, seed] = record
        self._update_comparison()

    def _update_comparison(self) -> None:
        """Give the comparison the present settings, and their finished runs."""
        comparison = self.comparison
        settings = {_OWN: self._own} if self._own else {}
        for setting in self.fixed:
            if setting.name_key(self.imports) in self._refused:
                setting = setting.with_feedback(NO_FEEDBACK)
            settings[setting.facets.label] = setting
        fitted = self.sized.list_fits()
        settings |= {x.facets.label: x for x, fit in fitted if fit.spec}
        comparison.settings = {name: x.arguments for name, x in settings.items()}
        comparison.fits = {x.facets.label: fit for x, fit in fitted}
        comparison.facets = {x.facets.label: x.facets for x, _ in fitted}
        comparison.facets |= {name: x.facets for name, x in settings.items()}

        def list_runs(name: str) -> list[RunRecord]:
            records = (self._records.get((name, seed)) for seed in range(self.seeds))
            return list(filter(None, records))

        names = PLAIN, *comparison.settings
        comparison.runs = {name: runs for name in names if (runs := list_runs(name))}
        comparison.control_runs = list_runs(CONTROL)
        comparison.repetition = self._records.get((_REPETITION, 0))

    def _list_steps(self) -> list[Step]:
        """Return all runs, seed by seed, so that Ctrl-C leaves each setting."""
        names = [PLAIN, *self.comparison.settings, *([CONTROL] if self.control else [])]
        steps = [(name, seed) for seed in range(self.seeds) for name in names]
        steps.insert(len(names), (_REPETITION, 0))
        return steps

    def _run_pilot(self, storage: Path) -> Pilot:
        rounds = min(NUM_ROUNDS, self._records[PLAIN, 0].num_rounds)
        show(f"Running a pilot of {format_count(rounds, 'round')}, to fit the sizes.\n")
        job = self._create_job(_PILOT, {"uplink": UPLINK, "downlink": None}, 0)
        record = self._run(_PILOT, replace(job, pilot_folder=storage))
        if record.error:
            raise AppError(f"the pilot run with {UPLINK} fails:\n{record.error}")
        return read_pilot(storage, compute_message_bytes([record]))

    def _run_first(self) -> tuple[RunRecord, float]:
        """Return the first plain run and its duration; find the folder to start in."""
        app, current = self.app, Path.cwd()
        begin = time.monotonic()
        plain = self._run(PLAIN, Job(app, None, 0))
        missed = isinstance(app, App) and find_missed_path(app, plain, current)
        if missed:
            show(_FROM_CURRENT_FOLDER.format(missed))
            self.workspace.start_in(current)
            begin = time.monotonic()
            first, plain = plain, self._run(PLAIN, Job(app, None, 0))
            last_line = first.error.rpartition("\n")[2]
            if plain.error and last_line not in plain.error:  # either may be the cause
                plain.error += f"\nIn the app's own folder, the error was: {last_line}"
        if plain.error:
            raise AppError(describe_plain_failure(plain.error))
        seconds = time.monotonic() - begin
        if self.out:
            self.out.series.start = str(current) if missed else ""
            self.out.series.plain_seconds = seconds
        self._keep(PLAIN, 0, plain)
        return plain, seconds

    def _resume(self, plain: RunRecord) -> tuple[RunRecord, float]:
        """Return what `_run_first` has returned in an earlier call."""
        assert self.out is not None
        series = self.out.series
        if series.start:
            self.workspace.start_in(Path(series.start))
        self.comparison.changed_files = series.changed_files
        return plain, series.plain_seconds

    def _get_settings(self, name: str) -> Mapping[str, Any]:
        if name == CONTROL:
            return _CONTROL_SETTINGS
        return self.comparison.settings.get(name, {})

    def _create_job(self, name: str, given: Mapping[str, Any], seed: int) -> Job:
        if name in (PLAIN, _REPETITION):
            return Job(self.app, None, seed)
        plain = self._records[PLAIN, 0]
        settings = {**(given and DEFAULTS), **given, "seed": seed}
        wraps_loop = plain.has_own_loop and not plain.own_settings
        failures = plain.caught_exception, plain.late_error
        return Job(self.app, settings, seed, not plain.has_mod, wraps_loop, *failures)

    def _run(self, name: str, job: Job) -> RunRecord:
        steps, title = self._list_steps(), "Pilot: "
        if name != _PILOT:
            number = steps.index((name, job.seed)) + 1
            total = "" if self.sized.has_open_rows else f" of {len(steps)}"
            title = f"Run {number}{total}, {name}, seed {job.seed}: "
        log = self.out.begin_run(self._name_run(name, job.seed)) if self.out else None
        specs = " ".join(self.comparison.settings.get(name, {}).values())
        imports = select_imports(self.imports, specs)
        job = replace(job, omitted_imports=self._list_unneeded(imports))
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
                self.out.record_files(self.workspace, changed, imports)
        progress.finish(has_failed=bool(record.error))
        return record

    def _list_unneeded(self, imports: Sequence[Import]) -> list[str]:
        """Return the modules that a run with these imports would load in vain.

        A process loads all modules once it meets a custom compressor. The kept run
        would then depend on the other modules too.
        """
        if not (imports and self.out):
            return []
        of_app = set(map(Path, self.out.series.origin.app_imports))
        others = (x for x in self.imports if x not in imports)
        return [x.entry for x in others if of_app.isdisjoint(x.sources)]

    def _load(self, name: str, seed: int) -> RunRecord | None:
        return self.out.load_run(self._name_run(name, seed)) if self.out else None

    def _keep(self, name: str, seed: int, record: RunRecord) -> None:
        if self.out:
            self.out.keep_run(self._name_run(name, seed), record)

    def _keep_fits(self) -> None:
        if self.out:
            self.out.keep_series()

    def _name_run(self, name: str, seed: int) -> str:
        """Return the stem of a run's files."""
        settings = self.comparison.settings.get(name, {})
        return f"{name_files(name, settings, self.imports)}-seed-{seed}"
