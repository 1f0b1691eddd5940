"""Execute runs over the loopback grid: the same apps without Ray, in parallel."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

from fl_lowrank.runtime.system import redirect_output

from ..common.devices import set_visible_gpus
from ..config import Settings
from ..errors import SimulationError
from ..experiments import Run
from ..storage.results import LOG_NAME, RunFolder
from .applying import RunQueue
from .failures import raise_recorded_error
from .gpus import Placement
from .parallel import exit_with_parent, process_context
from .progress import OnRound, RunMonitor

_POLL_SECONDS = 0.2


class _Job(NamedTuple):
    """A running process, with its GPU and the time at which it began."""

    process: BaseProcess
    monitor: RunMonitor
    gpu: str | None
    begin: float


def list_slots(num_jobs: int, placement: Placement) -> list[str | None]:
    """Return the GPU of each run that may execute at the same time; None for no GPU."""
    if not placement.names:
        return [None] * num_jobs
    gpus: list[str | None] = [*placement.names]
    return (gpus * round(1 / placement.gpus_per_process))[:num_jobs]


def run_in_parallel(
    queue: RunQueue[Run], on_round: Mapping[Path, OnRound], slots: Sequence[str | None]
) -> None:
    """Execute runs over the loopback grid, each in a separate process.

    One runs at a time in each of the `slots` of `list_slots`, on one core. If one
    fails, the others are stopped, and `SimulationError` is raised with the reason.
    """
    context = process_context(
        "fl_lowrank.simulations.client_app", "fl_lowrank.simulations.server_app"
    )
    waiting, free = iter(queue), list(slots)
    working: list[_Job] = []
    try:
        while True:
            while free and (run := next(waiting, None)) is not None:
                folder, gpu = Path(run.settings.out), free.pop(0)
                process = context.Process(
                    target=run_in_process, args=(run, folder, gpu, dict(os.environ))
                )
                process.start()
                monitor = RunMonitor(folder, on_round[folder])
                working.append(_Job(process, monitor, gpu, time.monotonic()))
            if not working:
                return
            time.sleep(_POLL_SECONDS)
            for job in list(working):
                ended = not job.process.is_alive()
                job.monitor.report()
                if ended:
                    folder = job.monitor.folder
                    _check_exit(folder, job.process.exitcode, slots)
                    RunFolder(folder).add_wall_seconds(time.monotonic() - job.begin)
                    working.remove(job)
                    free.append(job.gpu)
                    queue.finish(folder)
    finally:
        for job in working:
            job.process.kill()
            job.process.join()
        for job in working:
            RunFolder(job.monitor.folder).add_wall_seconds(time.monotonic() - job.begin)


def run_in_process(
    run: Run,
    folder: Path,
    gpu: str | None = None,
    environment: Mapping[str, str] | None = None,
) -> None:
    """Execute one run over the loopback grid, with its output sent to its log."""
    exit_with_parent()
    if environment is not None:  # the fork server may stem from an earlier command
        os.environ.clear()
        os.environ.update(environment)
    redirect_output(folder / LOG_NAME)
    if gpu is not None:
        set_visible_gpus([gpu])
    import torch

    torch.set_num_threads(1)  # batches are small; other runs use the other cores
    train_over_loopback(run.num_clients, run.settings)


def train_over_loopback(num_clients: int, settings: Settings) -> None:
    """Train over the loopback grid, with server and clients in this process."""
    # Imported here, because the process that only monitors runs does not need them.
    from fl_lowrank.tools.testing import LoopbackGrid, TimedGrid

    from .. import client_app, server_app
    from .speeds import training_seconds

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


def _check_exit(
    folder: Path, exit_code: int | None, slots: Sequence[str | None]
) -> None:
    """Raise if the run in a folder failed."""
    shares_gpu = len(slots) > len(set(slots))
    raise_recorded_error(folder, f"--num-jobs {len(slots) // 2}" if shares_gpu else "")
    if exit_code != 0:
        raise SimulationError(
            f"a run's process ended with code {exit_code} without giving a reason; "
            f"see {folder / LOG_NAME}."
        )
