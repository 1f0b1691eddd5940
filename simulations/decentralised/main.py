"""Execute decentralised runs, sequentially or in parallel, and print the report."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from ..common.command import run_command
from ..common.console import create_console
from ..data import prepare_datasets
from ..errors import SimulationError
from ..report.main import write_report
from ..runner.applying import RunQueue, apply_plan
from ..runner.executor import execute_runs
from ..runner.gpus import use_usable_gpus
from ..runner.outside import describe_changed_files
from ..runner.planning import check_contents, plan_runs
from ..runner.resuming import RequestedRun, read_existing_runs
from ..storage.locks import check_unclaimed, lock_planning
from ..storage.results import RunFolder, get_last_round, is_decentralised
from .arguments import OWN, DecentralisedArguments, read_arguments
from .driver import run_named
from .experiments import EXPERIMENTS
from .settings import DecentralisedSettings


def main(argv: Sequence[str] | None = None) -> int:
    """Run the requested experiment; return 0 only if every run completed."""
    return run_command(lambda: _run(read_arguments(argv), create_console()))


def _run(arguments: DecentralisedArguments, console: Console) -> None:
    root, runs = arguments.root, list(arguments.runs.values())
    announce = partial(console.print, soft_wrap=True)
    requested = [_request_run(run) for run in runs]
    folders = {run.folder for run in requested}
    start = time.monotonic()
    prepare_datasets(x.settings["dataset"] for x in requested if not x.is_complete())
    with ExitStack() as stack:
        with lock_planning(root):
            claims = check_unclaimed(root, folders)
            check_contents(root, folders, resume=arguments.resume)
            existing = {**read_existing_runs(root, _with_defaults), **claims}
            plan = plan_runs(requested, root, existing, arguments.compared)
            queue = stack.enter_context(apply_plan(plan, runs, root, announce))
        announce(_describe_runs(arguments))
        devices = {run.device for run in queue.runs.values()} - {"cpu"}
        # A name such as cuda:1 must keep its meaning, so then no GPU is hidden.
        if devices in ({"auto"}, {"cuda"}):
            stack.enter_context(use_usable_gpus(*devices))
        failures = _run_all(queue, arguments.num_jobs)
    if len(failures) < len(queue.runs) or not failures:
        with lock_planning(root):
            write_report(root, console)
        for line in describe_changed_files(root):
            announce(line)
        console.print(f"Finished in {time.monotonic() - start:.0f} s. Results: {root}")
    if failures:
        raise SimulationError("\n".join(failures))


def _describe_runs(arguments: DecentralisedArguments) -> str:
    """Describe the runs that will be executed, and how to select others."""
    if arguments.experiment != OWN:
        names = ", ".join(arguments.runs)
        return f"Experiment {arguments.experiment}: {names} (select some with --only)."
    (settings,) = arguments.runs.values()
    return (
        f"One run with custom settings and --method {settings.method}. To compare "
        f"methods, name an experiment: {', '.join(EXPERIMENTS)}."
    )


def _run_all(queue: RunQueue[DecentralisedSettings], num_jobs: int) -> list[str]:
    """Execute all runs, and return the error messages of those that failed."""
    failures: list[str] = []
    execute = partial(_record_failure, run_named)

    def collect_failure(folder: Path, exit_code: int = 0) -> None:
        if error := RunFolder(folder).read("error.json"):
            failures.append(error["message"])
        elif exit_code != 0:
            failures.append(f"{folder}: the run's process ended with code {exit_code}.")

    if num_jobs > 1 and len(queue.runs) > 1:
        slots, preload = [None] * num_jobs, [__name__]
        execute_runs(queue, execute, slots, preload=preload, on_exit=collect_failure)
    else:  # another process would only spend seconds on imports
        for settings in queue:
            execute(settings)
            collect_failure(Path(settings.out))
            queue.finish(Path(settings.out))
    return failures


def _record_failure(
    execute: Callable[[DecentralisedSettings], object], settings: DecentralisedSettings
) -> None:
    """Execute a run, and write the reason into its folder if the run fails."""
    try:
        execute(settings)
    except SimulationError as error:
        RunFolder(Path(settings.out)).write_error(error)


def _request_run(run: DecentralisedSettings) -> RequestedRun:
    settings = run.to_run_config()
    return RequestedRun(Path(run.out), settings, get_last_round(settings))


def _with_defaults(run_config: Mapping[str, Any]) -> dict[str, Any]:
    """Add the defaults of settings that an older run did not have."""
    if not is_decentralised(run_config):
        raise SimulationError(
            "the folder holds a run with a server, which this command cannot resume: "
            "omit the word decentralised, or choose another --name."
        )
    return {**DecentralisedSettings().to_run_config(), **run_config}
