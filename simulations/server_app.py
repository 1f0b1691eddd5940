"""The ServerApp: model, strategy, centralized evaluation and result files."""

import logging
import random
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import Result

from fl_lowrank.flower.internals import is_deployed
from fl_lowrank.strategies import overrides
from fl_lowrank.strategies.nodes.grid_traits import unwrap_grid
from fl_lowrank.tools.testing import TimedGrid

from . import require_packages
from .common.seeding import randomize_generators
from .config import Settings, default_run_config
from .data import LOCAL
from .decentralised.arguments import parse_run_arguments
from .decentralised.server import run_decentralised
from .errors import SimulationError
from .messages.client_failures import FailFastGrid
from .messages.connecting import wait_for_clients
from .messages.task_messages import TaskGrid
from .messages.task_spec import TaskSpec
from .models.state import describe_frozen
from .report.frozen import FROZEN_NOTE, count_traffic
from .server.ignored_settings import find_ignored_settings
from .server.partition_log import describe_data, list_limited_classes
from .server.preflight import check_task, decide_task
from .server.rounds import RoundRecorder, StoredProgress
from .server.server_data import hash_server_data, load_server_data, with_original_form
from .server.strategy import build_strategy
from .settings.sources import is_source
from .storage.locks import lock_writing
from .storage.results import (
    DISCARDED_WARNING,
    RunFolder,
    discarded_samples,
    existing_checkpoint,
)
from .storage.trained_model import describe_task

require_packages()
app = ServerApp()
logger = logging.getLogger("flwr")


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run federated training with the settings of the run config."""
    settings = Settings.from_run_config(context.run_config)
    needs_lock = settings.out and not is_deployed()
    with lock_writing(Path(settings.out)) if needs_lock else nullcontext():
        run_federated(grid, settings)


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
    _warn_of_ignored_settings(settings)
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
    statistics = describe_data(num_clients, settings, data)
    first_round = None if done is None else done.round + 1
    shapes = {name: array.shape for name, array in initial.items()}
    if discarded_samples(folder.read("config.json") or {}):
        logger.warning("Partition: %s", DISCARDED_WARNING)
    task, frozen = describe_task(spec, data), describe_frozen(model)
    folder.write_start(
        settings, statistics, first_round, shapes, data_hash, spec.form, task, frozen
    )
    innermost = unwrap_grid(grid)
    clock = innermost if isinstance(innermost, TimedGrid) else None
    test_set = data.to_form(data.test_x, spec.form), data.test_y
    limited = list_limited_classes(settings, statistics)
    rounds = RoundRecorder(model, test_set, strategy, folder, settings, clock, limited)
    if done is not None:
        rounds.resume_from(done)
    if is_deployed() and is_source(settings.strategy):
        randomize_generators()  # every client knows the seed, and could remove noise
    option = "initial-model='seed'" if is_deployed() else "--initial-model seed"
    own = replace(overrides.active, initial_model_option=option)
    if frozen:
        logger.info("%s", FROZEN_NOTE)
        own = replace(own, count_traffic=partial(count_traffic, frozen))
    with overrides.activate(own):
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
    # A user's strategy need not return metrics.
    if not result.train_metrics_clientapp and not strategy.ledger.has_usable_reply():
        raise SimulationError("no client returned a usable update in any round.")
    return result


def _warn_of_ignored_settings(settings: Settings) -> None:
    """Log the keys of the run config that differ from their defaults to no effect."""
    config, defaults = settings.to_run_config(), default_run_config()
    for key, condition in find_ignored_settings(settings).items():
        if config[key] != defaults[key]:
            logger.warning("Run config: %s is ignored %s", key, condition)


def _specify_task(settings: Settings) -> TaskSpec:
    """Decide how the model gets the data, and log that."""
    decision = decide_task(settings)
    for line in check_task(settings, decision):
        logger.info("%s", line)
    for warning in decision.warnings:
        logger.warning("%s", warning)
    return decision.spec
