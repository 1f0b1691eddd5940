"""The ServerApp: model, strategy, centralized evaluation and result files."""

from __future__ import annotations

import logging
import random
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import Result

from fl_lowrank.flower.internals import is_deployed
from fl_lowrank.strategies.nodes.waiting import unwrap_grid
from fl_lowrank.tools.testing import TimedGrid

from . import require_packages
from .client_failures import FailFastGrid
from .config import Settings
from .connecting import wait_for_clients
from .data import Dataset, hash_dataset, load_dataset, partition_dataset
from .data import partition_statistics as statistics_of
from .decentralised.arguments import parse_run_arguments
from .decentralised.server import run_decentralised
from .errors import SimulationError
from .models import build_model
from .preflight import check_task
from .results import RunFolder, existing_checkpoint
from .rounds import RoundRecorder, StoredProgress
from .strategy import build_strategy

require_packages()
app = ServerApp()
logger = logging.getLogger("flwr")


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run federated training with the settings of the run config."""
    run_federated(grid, Settings.from_run_config(context.run_config))


def run_federated(grid: Grid, settings: Settings) -> Result:
    """Run federated training over any grid, and write the result files."""
    folder = RunFolder.named(settings.out)
    if not is_deployed():
        grid = FailFastGrid(grid)
    try:
        if settings.decentralised:
            asked = parse_run_arguments(settings.decentralised, settings.out)
            checkpoint = Path(settings.checkpoint) if settings.checkpoint else None
            return run_decentralised(grid, asked, settings.timeout, checkpoint)
        return _run(grid, settings, folder)
    except Exception as error:
        folder.write_error(error)
        raise


def _run(grid: Grid, settings: Settings, folder: RunFolder) -> Result:
    random.seed(settings.seed)  # Flower's strategies sample nodes with `random`
    strategy = build_strategy(settings)
    for line in check_task(settings):
        logger.info("%s", line)
    data = load_dataset(settings.dataset, settings.train_samples)
    model = build_model(
        settings.model, data.sample_shape, data.num_classes, settings.seed
    )
    initial = ArrayRecord(model.state_dict())
    before = existing_checkpoint(strategy.checkpoint)
    done = None if before is None else StoredProgress.read(before, initial)
    num_clients = wait_for_clients(grid, settings.timeout, for_all=done is None)
    statistics = _partition_statistics(num_clients, settings, data)
    first_round = None if done is None else done.round + 1
    shapes = {name: array.shape for name, array in initial.items()}
    data_hash = hash_dataset(settings.dataset, settings.train_samples)
    folder.write_start(settings, statistics, first_round, shapes, data_hash)
    innermost = unwrap_grid(grid)
    clock = innermost if isinstance(innermost, TimedGrid) else None
    rounds = RoundRecorder(model, data, strategy, folder, settings, clock)
    if done is not None:
        rounds.resume_from(done)
    result = strategy.start(
        grid=grid,
        initial_arrays=initial,
        num_rounds=settings.num_rounds,
        timeout=settings.timeout,
        evaluate_fn=rounds.close,
        resume=before,
        evict=settings.evict,
    )
    rounds.complete()
    if not result.train_metrics_clientapp:
        raise SimulationError(
            f"no client returned a usable update in {settings.num_rounds} rounds."
        )
    return result


def _partition_statistics(
    num_clients: int, settings: Settings, data: Dataset
) -> dict[str, Any]:
    parts = partition_dataset(settings.partitioning, num_clients)
    statistics = statistics_of(parts, data.train_y.numpy(), data.num_classes)
    logger.info(
        "Partition %s of %s: %d clients with %d to %d samples (median %.0f); mean "
        "label entropy per client %.2f bits, of %.2f bits overall",
        settings.partition,
        settings.dataset,
        statistics["num_clients"],
        statistics["size_min"],
        statistics["size_max"],
        statistics["size_median"],
        statistics["label_entropy_bits_mean"],
        statistics["label_entropy_bits_all"],
    )
    return statistics
