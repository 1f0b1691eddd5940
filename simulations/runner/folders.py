"""Give the runs their folders, and prepare those for a start or a resume."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ..config import Settings, default_run_config
from ..errors import SimulationError
from ..experiments import Run
from ..server.server_data import hash_server_data
from ..storage.results import (
    CHECKPOINT_FILE,
    DATA_HASH,
    read_configs,
    write_names,
)
from .arguments import Arguments
from .resuming import (
    NUM_CLIENTS,
    RequestedRun,
    describe_resume,
    incomplete,
    move_single_run,
    with_stored_form,
)


def list_pending_runs(arguments: Arguments, *, alone: bool) -> list[Run]:
    """Return the runs whose folders lack their last round, and change no file."""
    return [
        run
        for run in _assign_folders(arguments.runs, arguments, alone=alone)
        if not _request_run(run, with_hash=False).is_complete()
    ]


def _assign_folders(
    runs: Sequence[Run], arguments: Arguments, *, alone: bool
) -> list[Run]:
    """Give each run its folder; a run that began as a single run has a checkpoint."""
    root, assigned = arguments.root, []
    for run in runs:
        folder = root if alone else root / run.name
        settings = dataclasses.replace(run.settings, out=str(folder))
        checkpoint = folder / CHECKPOINT_FILE
        is_saved = alone or checkpoint.exists()
        if is_saved and not settings.checkpoint and not settings.decentralised:
            settings = dataclasses.replace(settings, checkpoint=str(checkpoint))
        if arguments.resume:
            settings = with_stored_form(settings, root)
        assigned.append(dataclasses.replace(run, settings=settings))
    return assigned


def prepare_folder(
    arguments: Arguments, announce: Callable[[str], None], *, alone: bool
) -> list[Run]:
    """Check the folder's runs, store the request, and return the runs to execute."""
    root, all_runs = arguments.root, arguments.all_runs
    request = partial(_request_run, with_hash=arguments.resume)
    if not alone and (root / "config.json").exists():
        rows = _assign_folders(all_runs, arguments, alone=False)
        move_single_run([request(run) for run in rows], root, _with_defaults)
    begun = read_configs(root)
    runs = _assign_folders(arguments.runs, arguments, alone=alone)
    asked = [(run, request(run)) for run in runs]
    left = incomplete(asked, root, _with_defaults, arguments.compared)
    for run in left:
        folder = Path(run.settings.out)
        folder.mkdir(parents=True, exist_ok=True)
        if folder in begun and not run.settings.decentralised:
            for line in describe_resume(run, "The run" if alone else run.name):
                announce(line)
    arguments.request.write(root)
    if not alone:
        write_names(root, {Path(run.name).parent.name: run.setting for run in all_runs})
    if left and not alone:
        num_settings = len({run.setting for run in left})
        announce(f"Runs to execute: {len(left)} (settings: {num_settings}).")
    return left


def _request_run(run: Run, *, with_hash: bool) -> RequestedRun:
    settings = run.settings.to_run_config() | {NUM_CLIENTS: run.num_clients}
    if with_hash:
        settings[DATA_HASH] = hash_server_data(run.settings)
    last = {"round": run.settings.num_rounds}
    return RequestedRun(Path(run.settings.out), settings, last)


def _with_defaults(run_config: Mapping[str, Any]) -> dict[str, Any]:
    """Read a stored run config, and fill in keys that its release did not have."""
    known = {**default_run_config(), **run_config}
    try:
        return Settings.from_run_config(known).to_run_config()
    except SimulationError as error:
        raise SimulationError(
            "the folder holds a run whose settings cannot be read; if it used a "
            f"custom compressor, pass its --import again: {error}"
        ) from error
