"""Run the pilot of a task, on whose updates the sizes are fitted."""

import shutil
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path

from fl_lowrank.compare.equal_bytes.pilot import (
    NUM_ROUNDS,
    UPLINK,
    Pilot,
    read_pilot,
    record_updates,
)
from fl_lowrank.compare.paper.facets import Facets

from ..config import NO_LIMIT, Settings
from ..experiments import Run
from ..storage.results import RunFolder, compute_message_bytes
from .applying import apply_plan
from .in_process import run_in_parallel, run_in_process
from .planning import Action, PlannedRun
from .resuming import RequestedRun


def plan_pilot(run: Run) -> Run:
    """Return the pilot of a run; rows that differ only in compression share it."""
    settings = replace(
        run.settings,
        uplink=UPLINK,
        downlink="identity()",
        feedback="plain",
        preset=Settings.preset,
        memory=Settings.memory,
        upload_limit=NO_LIMIT,
        download_limit=NO_LIMIT,
        num_rounds=min(max(run.settings.num_rounds, 2), NUM_ROUNDS),
        evaluate_every=NUM_ROUNDS,
        device="cpu" if run.settings.device == "cpu" else "auto",
        out="",
        checkpoint="",
        evict="",
    )
    return Run("pilot", Facets("pilot"), run.num_clients, settings)


def run_pilot(run: Run, storage: Path) -> tuple[Pilot, float]:
    """Train over the loopback grid, and keep the updates in the folder `storage`.

    Also returns the share of the rounds in which a client sends a message.
    """
    # If the run fails, the folder remains, since the error names its log.
    root = Path(tempfile.mkdtemp(prefix="flr-pilot-"))
    run = replace(run, settings=replace(run.settings, out=str(root)))
    plan = [PlannedRun(RequestedRun(root, {}, {}), Action.START)]
    with apply_plan(plan, [run], root, print) as queue:
        execute = partial(_run_recorded, storage=storage)
        run_in_parallel(queue, {root: lambda _: None}, [None], execute)
    rounds = RunFolder(root).read_rounds()
    shutil.rmtree(root)
    num_replies = sum(entry["num_replies"] for entry in rounds)
    participation = num_replies / (run.num_clients * run.settings.num_rounds)
    return read_pilot(storage, compute_message_bytes([rounds])), participation


def _run_recorded(run: Run, storage: Path) -> None:
    with record_updates(storage):
        run_in_process(run)
