"""Execute runs over the loopback grid: the same apps without Ray, in parallel."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from fl_lowrank.runtime.system import redirect_output

from ..config import Settings
from ..errors import SimulationError
from ..experiments import Run
from ..storage.results import LOG_NAME
from .applying import RunQueue
from .executor import execute_runs
from .failures import raise_recorded_error
from .gpus import Placement
from .progress import OnRound, RunMonitor


def list_slots(num_jobs: int, placement: Placement) -> list[str | None]:
    """Return the GPU of each run that may execute at the same time; None for no GPU."""
    if not placement.names:
        return [None] * num_jobs
    gpus: list[str | None] = [*placement.names]
    return (gpus * round(1 / placement.gpus_per_process))[:num_jobs]


def run_in_process(run: Run) -> None:
    """Execute one run over the loopback grid, with its output sent to its log."""
    redirect_output(Path(run.settings.out) / LOG_NAME)
    import torch

    torch.set_num_threads(1)  # batches are small; other runs use the other cores
    train_over_loopback(run.num_clients, run.settings)


def run_in_parallel(
    queue: RunQueue[Run],
    on_round: Mapping[Path, OnRound],
    slots: Sequence[str | None],
    execute: Callable[[Run], None] = run_in_process,
) -> None:
    """Execute runs over the loopback grid, each in a separate process.

    One runs at a time in each of the `slots` of `list_slots`, on one core. If one
    fails, the others are stopped, and `SimulationError` is raised with the reason.
    """
    monitors = {folder: RunMonitor(folder, on_round[folder]) for folder in queue.runs}
    execute_runs(
        queue,
        execute,
        slots,
        preload=[f"fl_lowrank.simulations.{x}" for x in ("client_app", "server_app")],
        on_exit=partial(_check_exit, slots=slots),
        on_poll=lambda folder: monitors[folder].report(),
    )


def train_over_loopback(num_clients: int, settings: Settings) -> None:
    """Train over the loopback grid, with server and clients in this process."""
    # Imported here, because the process that only monitors runs does not need them.
    from fl_lowrank.tools.testing import LoopbackGrid, TimedGrid

    from .. import client_app, server_app
    from .speeds import training_seconds

    app, config = client_app.app, settings.to_run_config()
    if settings.client_speed:
        grid: LoopbackGrid = TimedGrid(
            app,
            num_clients,
            seconds=training_seconds(settings, num_clients),
            up=settings.mbit_up,
            down=settings.mbit_down,
            run_config=config,
        )
    else:
        grid = LoopbackGrid(app, num_clients, run_config=config)
    server_app.run_federated(grid, settings)


def _check_exit(folder: Path, exit_code: int, slots: Sequence[str | None]) -> None:
    """Raise if the run in a folder failed."""
    shares_gpu = len(slots) > len(set(slots))
    raise_recorded_error(folder, f"--num-jobs {len(slots) // 2}" if shares_gpu else "")
    if exit_code != 0:
        raise SimulationError(
            f"a run's process ended with code {exit_code} without giving a reason; "
            f"see {folder / LOG_NAME}."
        )
