"""Find the rows whose compressor error feedback refuses, and run them without it."""

from collections.abc import Collection
from dataclasses import replace
from itertools import groupby
from logging import CRITICAL

from flwr.app import ArrayRecord

from fl_lowrank import feedback
from fl_lowrank.compare.feedback import NO_FEEDBACK, is_refusal
from fl_lowrank.defaults import AUTO
from fl_lowrank.errors import SettingError, quiet

from ..config import Settings
from ..experiments import Run
from ..server.preflight import decide_task
from ..server.strategy import build_strategy
from .arguments import Arguments

_NEVER_REFUSED = AUTO, "identity()", "none"


def find_refused_rows(arguments: Arguments) -> set[str]:
    """Return the folders of the rows whose uplink the default error feedback refuses.

    That depends on the shapes of the model. Rows with a size are left to their fits.
    """
    rows = {
        run.row_folder: replace(run.settings, device="cpu")
        for run in arguments.all_runs
        if not (run.keeps_feedback or run.sized_uplink or run.settings.decentralised)
        and run.settings.uplink not in _NEVER_REFUSED
    }
    refused = set()
    for _, group in groupby(rows, lambda row: (rows[row].dataset, rows[row].model)):
        own = list(group)
        settings = rows[own[0]]
        model = decide_task(settings).spec.build_model(settings)
        arrays = ArrayRecord(model.state_dict())
        refused |= {row for row in own if _is_refused(rows[row], arrays)}
    return refused


def _is_refused(settings: Settings, arrays: ArrayRecord) -> bool:
    with quiet(CRITICAL):  # warnings appear in each run's log
        uplink = build_strategy(settings).uplink
        assert uplink is not None
        try:
            uplink.configure_for_model(feedback.named(settings.feedback), arrays)
        except SettingError as error:  # the run reports any other mistake
            return is_refusal(str(error))
    return False


def apply_refusals(arguments: Arguments, rows: Collection[str]) -> Arguments:
    """Take the error feedback from some rows, which then differ from the others."""
    runs, all_runs = (
        [drop_feedback(run) if run.row_folder in rows else run for run in own]
        for own in (arguments.runs, arguments.all_runs)
    )
    compared = arguments.compared
    if any(run.facets.feedback for run in all_runs):
        compared |= {"feedback"}
    return replace(arguments, runs=runs, all_runs=all_runs, compared=compared)


def drop_feedback(run: Run) -> Run:
    """Return a run without error feedback, whose row says so."""
    settings = replace(run.settings, feedback=NO_FEEDBACK)
    return replace(
        run, settings=settings, facets=replace(run.facets, feedback=NO_FEEDBACK)
    )
