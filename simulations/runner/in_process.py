"""Execute runs over the loopback grid: the same apps without Ray, in parallel."""

from __future__ import annotations

import time
from collections.abc import Sequence
from multiprocessing.process import BaseProcess
from pathlib import Path

from fl_lowrank.runtime.system import redirect_output

from ..config import Settings
from ..errors import SimulationError
from ..experiments import Run
from .failures import LOG_NAME, raise_recorded_error
from .parallel import process_context
from .progress import OnRound, RunMonitor

_POLL_SECONDS = 0.2


def run_in_parallel(runs: Sequence[tuple[Run, Path, OnRound]], num_jobs: int) -> None:
    """Execute runs over the loopback grid, each in a separate process.

    At most `num_jobs` run at a time, each on one core. If one fails, the others are
    stopped, and `SimulationError` is raised with the reason.
    """
    context = process_context("simulations.client_app", "simulations.server_app")
    waiting = list(runs)
    working: list[tuple[BaseProcess, RunMonitor]] = []
    try:
        while waiting or working:
            while waiting and len(working) < num_jobs:
                run, folder, on_round = waiting.pop(0)
                process = context.Process(target=run_in_process, args=(run, folder))
                process.start()
                working.append((process, RunMonitor(folder, on_round)))
            time.sleep(_POLL_SECONDS)
            for worker, watched in list(working):
                ended = not worker.is_alive()
                watched.report()
                if ended:
                    _check_exit(watched.folder, worker.exitcode)
                    working.remove((worker, watched))
    finally:
        for worker, _ in working:
            worker.kill()
            worker.join()


def run_in_process(run: Run, folder: Path) -> None:
    """Execute one run over the loopback grid, with its output sent to its log."""
    redirect_output(folder / LOG_NAME)
    import torch

    torch.set_num_threads(1)  # batches are small; other runs use the other cores
    train_over_loopback(run.num_clients, run.settings)


def train_over_loopback(num_clients: int, settings: Settings) -> None:
    """Train over the loopback grid, with server and clients in this process."""
    # Imported here, because the process that only monitors runs does not need them.
    from fl_lowrank.tools.testing import LoopbackGrid, TimedGrid

    from .. import client_app, server_app
    from ..speeds import training_seconds

    config = settings.to_run_config()
    if settings.client_speed:
        grid: LoopbackGrid = TimedGrid(
            client_app.app,
            num_clients,
            seconds=training_seconds(settings, num_clients),
            up=settings.mbit_up,
            down=settings.mbit_down,
            run_config=config,
        )
    else:
        grid = LoopbackGrid(client_app.app, num_clients, run_config=config)
    server_app.run_federated(grid, settings)


def _check_exit(folder: Path, exit_code: int | None) -> None:
    """Raise if the run in a folder failed."""
    raise_recorded_error(folder)
    if exit_code != 0:
        raise SimulationError(
            f"a run's process ended with code {exit_code} without giving a reason; "
            f"see {folder / LOG_NAME}."
        )
