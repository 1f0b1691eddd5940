"""Give the runs of ``fl-lowrank simulate`` their folders, and plan the command."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from ..config import Settings, default_run_config
from ..errors import SimulationError
from ..experiments import Run
from ..server.server_data import hash_server_data
from ..storage.locks import Claims, check_unclaimed
from ..storage.results import (
    CHECKPOINT_FILE,
    DATA_HASH,
    RunFolder,
    is_decentralised,
)
from ..storage.rows import ALONE, write_facets
from .arguments import Arguments
from .planning import Action, PlannedRun, check_contents, plan_runs
from .resuming import (
    NUM_CLIENTS,
    RequestedRun,
    describe_resume,
    read_existing_runs,
    with_stored_form,
)


@dataclass(frozen=True)
class FolderPlan:
    """All that a command will do to its folder.

    Attributes
    ----------
    runs : list of Run
        The requested runs, with their folders and checkpoints.
    steps : list of PlannedRun
        The plan for each of these runs.
    single_run_target : Path, optional
        The folder to which a single run moves, because it joins a comparison.
    notes : list of str
        The lines that describe the plan.
    """

    runs: list[Run]
    steps: list[PlannedRun]
    single_run_target: Path | None
    notes: list[str]


def list_pending_runs(arguments: Arguments) -> list[Run]:
    """Return the runs whose folders lack their last round."""
    runs = _assign_folders(arguments.runs, arguments)
    return [run for run in runs if not _request_run(run, arguments).is_complete()]


def check_folder(arguments: Arguments) -> Claims:
    """Refuse a folder that the command cannot use; return other commands' runs."""
    root = arguments.root
    folders = {root / run.name for run in arguments.runs}
    claims = check_unclaimed(root, {root} if _is_alone(arguments) else folders)
    check_contents(root, folders, resume=arguments.resume)
    return claims


def plan_folder(arguments: Arguments) -> FolderPlan:
    """Plan a command under the planning lock, or refuse it; change no file."""
    root, claims = arguments.root, check_folder(arguments)
    existing = read_existing_runs(root, _with_defaults)
    target = _place_single_run(arguments, existing)
    if target is not None:
        existing[target] = existing.pop(root)
    runs = _assign_folders(arguments.runs, arguments, target)
    requested = [_request_run(run, arguments, target) for run in runs]
    steps = plan_runs(requested, root, {**existing, **claims}, arguments.compared)
    return FolderPlan(runs, steps, target, list(_describe_plan(runs, steps, root)))


def arrange_folder(plan: FolderPlan, arguments: Arguments) -> None:
    """Store the request, move a single run to its row, and store the rows' labels."""
    arguments.request.write(arguments.root)
    if plan.single_run_target is not None:
        RunFolder(arguments.root).move_to(plan.single_run_target)
    if not _is_alone(arguments):
        arguments.labels.write(arguments.all_runs)
    elif (facets := arguments.all_runs[0].facets).feedback:
        write_facets(arguments.root, {ALONE: facets})


def label_run(run: Run, arguments: Arguments) -> None:
    """Keep the label of a row true when one of its runs starts."""
    if Path(run.settings.out) != arguments.root:
        arguments.labels.include_run(run)


def _is_alone(arguments: Arguments) -> bool:
    """Return whether there is only one run, which writes directly into the folder."""
    has_rows = any(arguments.root.glob("*/seed-*/config.json"))
    # A fitted run may be repeated with another value, so it gets no checkpoint.
    has_rows |= any(run.sized_uplink for run in arguments.available_runs)
    return len(arguments.all_runs) == 1 and not has_rows


def _place_single_run(arguments: Arguments, existing: Claims) -> Path | None:
    """Return the folder that an existing single run has in the requested comparison."""
    if arguments.root not in existing or _is_alone(arguments):
        return None
    for run in _assign_folders(arguments.all_runs, arguments):
        requested = _request_run(run, arguments)
        changes = set(requested.list_changes(existing[arguments.root]))
        if changes <= {"num-rounds"} and requested.folder not in existing:
            return requested.folder
    return None


def _assign_folders(
    runs: Sequence[Run], arguments: Arguments, single_run_target: Path | None = None
) -> list[Run]:
    """Give each run its folder; a run that began as a single run has a checkpoint."""
    root, alone, assigned = arguments.root, _is_alone(arguments), []
    for run in runs:
        folder = root if alone else root / run.name
        settings = replace(run.settings, out=str(folder))
        places = [folder, root] if folder == single_run_target else [folder]
        is_saved = alone or any((x / CHECKPOINT_FILE).exists() for x in places)
        if is_saved and not settings.checkpoint and not settings.decentralised:
            settings = replace(settings, checkpoint=str(folder / CHECKPOINT_FILE))
        if arguments.resume:
            settings = with_stored_form(settings, root)
        assigned.append(replace(run, settings=settings))
    return assigned


def _request_run(
    run: Run, arguments: Arguments, single_run_target: Path | None = None
) -> RequestedRun:
    folder = Path(run.settings.out)
    settings = run.settings.to_run_config() | {NUM_CLIENTS: run.num_clients}
    for key in arguments.unchecked:
        del settings[key]
    if arguments.resume:
        settings[DATA_HASH] = hash_server_data(run.settings)
    origin = arguments.root if folder == single_run_target else None
    return RequestedRun(folder, settings, {"round": run.settings.num_rounds}, origin)


def _describe_plan(
    runs: Sequence[Run], steps: Sequence[PlannedRun], root: Path
) -> Iterator[str]:
    rows = []
    for run, step in zip(runs, steps, strict=True):
        if step.action is Action.KEEP:
            continue
        if step.run.folder == root:
            yield from describe_resume(step.run, "The run")
        else:
            yield from describe_resume(step.run, run.name)
            rows.append(run.setting)
    if rows:
        yield f"Runs to execute: {len(rows)} (settings: {len(set(rows))})."


def _with_defaults(run_config: Mapping[str, Any]) -> dict[str, Any]:
    """Read a stored run config, and fill in keys that its release did not have."""
    if is_decentralised(run_config):
        raise SimulationError(
            "the folder holds a decentralised run, which this command cannot resume: "
            "use fl-lowrank simulate decentralised, or choose another --name."
        )
    known = {**default_run_config(), **run_config}
    try:
        return Settings.from_run_config(known).to_run_config()
    except SimulationError as error:
        raise SimulationError(
            "the folder holds a run whose settings cannot be read; if it used a "
            f"custom compressor, pass its --import again: {error}"
        ) from error
