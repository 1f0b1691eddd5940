"""``--uplink-bytes``: give rows their spec strings, and correct those that miss.

A command may execute runs several times. The rows of ``--uplink-bytes auto`` wait for
the default's runs, and a corrected row is repeated.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from fl_lowrank.compare.equal_bytes.fitting import NOTHING_FITTED, RowFit, RowFitter
from fl_lowrank.compare.equal_bytes.pilot import Pilot, open_storage
from fl_lowrank.defaults import AUTO

from ..errors import SimulationError
from ..experiments import Run
from ..storage.fits import read_fits, write_fits
from ..storage.locks import check_unclaimed, lock_planning
from ..storage.results import RunFolder, compute_message_bytes
from .applying import create_archive
from .arguments import Arguments
from .feedback import drop_feedback
from .pilot import plan_pilot, run_pilot


class Fitter:
    """Fits the rows of one command, and runs each pilot only once."""

    def __init__(
        self,
        storage: Path,
        announce: Callable[[str], None],
        place: Callable[[Run], Run],
    ) -> None:
        self._storage, self._announce, self._place = storage, announce, place
        self._pilots: dict[Run, tuple[Pilot, float]] = {}
        #: The fits that this command has made, by row folder.
        self._fits: dict[str, RowFit] = {}

    def fit_rows(self, arguments: Arguments) -> bool:
        """Fit the rows whose size is known by now; return whether any can start."""
        known, has_new_rows = self._merge_fits(arguments.root), False
        for row, runs in _group_sized_runs(arguments.runs).items():
            if row in self._fits or (row in known and known[row].spec):
                continue
            sized = runs[0].sized_uplink
            assert sized is not None
            target = sized.num_bytes or _measure_default(runs[0], arguments)
            if target is None:
                continue
            fit = self._create_fitter(runs[0]).fit(
                runs[0].setting, sized.method, target
            )
            self._fits[row] = fit
            has_new_rows |= bool(fit.spec)
        return has_new_rows

    def apply_fits(self, arguments: Arguments) -> Arguments:
        """Give the runs their spec strings, and omit those that have none."""
        fits = self._merge_fits(arguments.root)
        runs = list(_apply_fits(arguments.runs, fits))
        if not runs:
            raise SimulationError(
                f"{NOTHING_FITTED}, or let the default's row run before those of "
                "--uplink-bytes auto."
            )
        all_runs = list(_apply_fits(arguments.all_runs, fits))
        return replace(arguments, runs=runs, all_runs=all_runs)

    def store_fits(self, root: Path) -> None:
        """Add the new fits to the folder; the caller must hold the planning lock."""
        if self._fits:
            write_fits(root, self._merge_fits(root))

    def correct_rows(self, arguments: Arguments) -> bool:
        """Check each new row once all its seeds have run; return if any repeats."""
        root, repeats = arguments.root, False
        fits, requested = read_fits(root), _group_sized_runs(arguments.runs)
        for row, runs in _group_sized_runs(arguments.all_runs).items():
            fit = fits.get(row)
            if fit is None or fit.is_final or len(requested.get(row, ())) < len(runs):
                continue
            size = _measure_runs(runs, root)
            if size is None:
                continue
            fit = self._create_fitter(runs[0]).correct(fit, size)
            with lock_planning(root):
                if not fit.is_final:
                    repeats = True
                    _archive_runs(runs, root)
                    self._announce("Moved the row's earlier runs to replaced/.")
                write_fits(root, {row: fit})
        return repeats

    def _merge_fits(self, root: Path) -> dict[str, RowFit]:
        """Return all fits; a stored value holds, since runs may have begun with it."""
        stored = read_fits(root)
        return stored | self._fits | {row: x for row, x in stored.items() if x.spec}

    def _create_fitter(self, run: Run) -> RowFitter:
        return RowFitter(
            lambda: self._run_pilot(run)[0],
            lambda: self._run_pilot(run)[1] * run.settings.num_rounds,
            self._announce,
            run.settings.feedback,
            run.keeps_feedback,
        )

    def _run_pilot(self, run: Run) -> tuple[Pilot, float]:
        planned = plan_pilot(self._place(run))
        if planned not in self._pilots:
            rounds = planned.settings.num_rounds
            self._announce(f"Running a pilot of {rounds} rounds, to fit the sizes.")
            folder = self._storage / str(len(self._pilots))
            folder.mkdir()
            self._pilots[planned] = run_pilot(planned, folder)
        return self._pilots[planned]


@contextmanager
def open_fitter(
    announce: Callable[[str], None], place: Callable[[Run], Run]
) -> Iterator[Fitter]:
    """Yield a `Fitter`, and delete the pilots' updates afterwards.

    `place` gives a run its device.
    """
    with open_storage() as storage:
        yield Fitter(storage, announce, place)


def _group_sized_runs(runs: Sequence[Run]) -> dict[str, list[Run]]:
    """Return the runs that have a size, by row folder."""
    rows: dict[str, list[Run]] = {}
    for run in runs:
        if run.sized_uplink is not None:
            rows.setdefault(run.row_folder, []).append(run)
    return rows


def _apply_fits(runs: Sequence[Run], fits: Mapping[str, RowFit]) -> Iterator[Run]:
    for run in runs:
        if run.sized_uplink is None:
            yield run
        elif (fit := fits.get(run.row_folder)) and fit.spec:
            fitted = replace(run, settings=replace(run.settings, uplink=fit.spec))
            yield drop_feedback(fitted) if fit.feedback else fitted


def _measure_default(run: Run, arguments: Arguments) -> float | None:
    """Return the mean message of the default with a run's other settings, if known."""
    wanted = replace(run.settings, uplink=AUTO)
    defaults = [
        other
        for other in arguments.runs
        if other.sized_uplink is None
        and replace(other.settings, seed=wanted.seed) == wanted
    ]
    return _measure_runs(defaults, arguments.root)


def _measure_runs(runs: Sequence[Run], root: Path) -> float | None:
    """Return the bytes of the runs' mean message; None unless all runs are complete."""
    folders = [RunFolder(root / run.name) for run in runs]
    if not runs or any(x.count_rounds() < runs[0].settings.num_rounds for x in folders):
        return None
    return compute_message_bytes([folder.read_rounds() for folder in folders])


def _archive_runs(runs: Sequence[Run], root: Path) -> None:
    """Move runs to replaced/; the caller must hold the planning lock."""
    check_unclaimed(root, {root / run.name for run in runs})
    archive = create_archive(root)
    for run in runs:
        RunFolder(root / run.name).move_to(archive / run.name)
