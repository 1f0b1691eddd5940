"""The ServerApp: model, strategy, centralized evaluation and result files."""

from __future__ import annotations

import logging
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import Result

from fl_lowrank.flower.internals import is_deployed
from fl_lowrank.strategies import overrides
from fl_lowrank.strategies.nodes.waiting import unwrap_grid
from fl_lowrank.tools.testing import TimedGrid

from . import require_packages
from .config import Settings
from .data import (
    LOCAL,
    TEXTS,
    Dataset,
    partition_dataset,
)
from .data import partition_statistics as statistics_of
from .data.partition import HELD_OUT_FRACTION, count_held_out
from .decentralised.arguments import parse_run_arguments
from .decentralised.server import run_decentralised
from .errors import SimulationError
from .messages.client_failures import FailFastGrid
from .messages.connecting import wait_for_clients
from .messages.task_messages import TaskGrid
from .messages.task_spec import TaskSpec
from .server.preflight import check_task, decide_task
from .server.rounds import RoundRecorder, StoredProgress
from .server.server_data import hash_server_data, load_server_data, with_original_form
from .server.strategy import build_strategy
from .settings.sources import is_source
from .storage.results import RunFolder, existing_checkpoint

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
        option = "initial-model='seed'" if is_deployed() else "--initial-model seed"
        with overrides.activate(replace(overrides.active, initial_model_option=option)):
            return _run(grid, settings, folder)
    except Exception as error:
        folder.write_error(error)
        raise


def _run(grid: Grid, settings: Settings, folder: RunFolder) -> Result:
    random.seed(settings.seed)  # Flower's strategies sample nodes with `random`
    strategy = build_strategy(settings)
    spec = _specify_task(with_original_form(settings, folder))
    data, data_hash = load_server_data(settings), hash_server_data(settings)
    is_local = settings.partition == LOCAL
    if is_source(settings.dataset) and not is_local:
        spec = replace(spec, data_hash=data_hash)
    if is_source(settings.dataset) or is_source(settings.model) or is_local:
        grid = TaskGrid(grid, spec)
    model = spec.build_model(settings)
    initial = ArrayRecord(model.state_dict())
    before = existing_checkpoint(strategy.checkpoint)
    done = None if before is None else StoredProgress.read(before, initial)
    num_clients = wait_for_clients(grid, settings.timeout, for_all=done is None)
    statistics = _describe_data(num_clients, settings, data)
    first_round = None if done is None else done.round + 1
    shapes = {name: array.shape for name, array in initial.items()}
    folder.write_start(settings, statistics, first_round, shapes, data_hash, spec.form)
    innermost = unwrap_grid(grid)
    clock = innermost if isinstance(innermost, TimedGrid) else None
    test_set = data.to_form(data.test_x, spec.form), data.test_y
    rounds = RoundRecorder(model, test_set, strategy, folder, settings, clock)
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


def _specify_task(settings: Settings) -> TaskSpec:
    """Decide how the model gets the data, and log that."""
    decision = decide_task(settings)
    for line in check_task(settings, decision):
        logger.info("%s", line)
    if decision.warning:
        logger.warning("%s", decision.warning)
    return decision.spec


def _describe_data(
    num_clients: int, settings: Settings, data: Dataset
) -> dict[str, Any]:
    """Log how the data are divided, and return the content of partition.json."""
    if settings.partition == LOCAL:
        logger.info("Partition local: %d clients, each with its own data", num_clients)
        statistics: dict[str, Any] = {"partition": LOCAL, "num_clients": num_clients}
    else:
        statistics = _partition_statistics(num_clients, settings, data)
    logger.info(
        "Each client holds out a tenth of its samples for evaluation, and never "
        "trains on them, even if no client evaluates"
    )
    statistics["held_out_fraction"] = HELD_OUT_FRACTION
    if settings.dataset not in TEXTS:
        counts = data.test_y.bincount(minlength=data.num_classes)
        statistics["test_class_counts"] = counts.tolist()
    return statistics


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
    return statistics | {"num_held_out": sum(count_held_out(len(p)) for p in parts)}
