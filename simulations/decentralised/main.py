"""Execute decentralised runs, sequentially or in parallel, and print the report."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from ..common.command import run_command
from ..common.console import create_console
from ..data import prepare_datasets
from ..errors import SimulationError
from ..report.main import write_report
from ..runner.gpus import use_usable_gpus
from ..runner.parallel import process_context
from ..runner.resuming import RequestedRun, runs_to_do
from .arguments import OWN, DecentralisedArguments, read_arguments
from .driver import run_named
from .experiments import EXPERIMENTS
from .settings import DecentralisedSettings


def main(argv: Sequence[str] | None = None) -> int:
    """Run the requested experiment; return 0 only if every run completed."""
    return run_command(lambda: _run(read_arguments(argv), create_console()))


def _run(arguments: DecentralisedArguments, console: Console) -> None:
    root = arguments.root
    asked = [(run, _asked(run)) for run in arguments.runs.values()]
    runs = runs_to_do(
        asked, root, _with_defaults, arguments.compared, resume=arguments.resume
    )
    console.print(_plan(arguments), soft_wrap=True)
    prepare_datasets(run.dataset for run in runs)
    start = time.monotonic()
    devices = {run.device for run in runs} - {"cpu"}
    # A name such as cuda:1 must keep its meaning, so then no GPU is hidden.
    may_hide = devices in ({"auto"}, {"cuda"})
    with use_usable_gpus(*devices) if may_hide else nullcontext():
        failures = _run_all(runs, arguments.num_jobs)
    if len(failures) < len(runs) or not failures:
        write_report(root, console)
        console.print(f"Finished in {time.monotonic() - start:.0f} s. Results: {root}")
    if failures:
        raise SimulationError("\n".join(failures))


def _plan(arguments: DecentralisedArguments) -> str:
    """Describe the runs that will be executed, and how to select others."""
    if arguments.experiment != OWN:
        names = ", ".join(arguments.runs)
        return f"Experiment {arguments.experiment}: {names} (select some with --only)."
    (settings,) = arguments.runs.values()
    return (
        f"One run with custom settings and --method {settings.method}. To compare "
        f"methods, name an experiment: {', '.join(EXPERIMENTS)}."
    )


def _run_all(runs: Sequence[DecentralisedSettings], num_jobs: int) -> list[str]:
    """Execute all runs, and return the error messages of those that failed."""
    failures = []
    with ExitStack() as stack:
        if num_jobs == 1 or len(runs) == 1:
            tasks: list[Callable[[], object]] = [partial(run_named, r) for r in runs]
        else:
            context = process_context(run_named.__module__)
            pool = stack.enter_context(
                ProcessPoolExecutor(num_jobs, mp_context=context)
            )
            tasks = [pool.submit(run_named, settings).result for settings in runs]
        for task in tasks:
            try:
                task()
            except SimulationError as error:
                failures.append(str(error))
    return failures


def _asked(run: DecentralisedSettings) -> RequestedRun:
    last = {"round": run.epochs, "step": run.max_steps or math.inf}
    return RequestedRun(Path(run.out), run.to_run_config(), last)


def _with_defaults(run_config: Mapping[str, Any]) -> dict[str, Any]:
    """Add the defaults of settings that an older run did not have."""
    return {**DecentralisedSettings().to_run_config(), **run_config}
