"""The server side of decentralised training through Flower, over any grid."""

import time
from logging import INFO
from pathlib import Path

from flwr.app import ArrayRecord, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result

from fl_lowrank.flower.internals import log
from fl_lowrank.strategies.checkpoint.files import read_checkpoint

from ..storage.results import RunFolder, existing_checkpoint
from .driver import LocalTraining, format_evaluation
from .settings import DecentralisedSettings


def run_decentralised(
    grid: Grid,
    settings: DecentralisedSettings,
    timeout: float,
    checkpoint: Path | None = None,
) -> Result:
    """Execute a run with one client per node of the grid, and write its files.

    The checkpoint is overwritten after every round; if it exists, the run resumes from
    it. Each round of the result is one step.
    """
    folder = RunFolder.named(settings.out)
    training = LocalTraining(settings)
    steps_per_epoch = training.samples.steps_per_epoch
    before = existing_checkpoint(checkpoint)
    first_round = None
    if before is not None:
        state = read_checkpoint("Decentralised training", before, "room")
        first_round = (state["progress"]["round"] + 1) / steps_per_epoch
    folder.write_start(settings, training.describe(), first_round)
    # Reuse the strategy of the in-process run, which has not trained or mixed yet.
    strategy = training.mixer.strategy
    strategy.evaluate_every = settings.evaluate_every * steps_per_epoch
    strategy.checkpoint = checkpoint
    start = time.perf_counter()

    def close_round(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        if server_round == 0:
            return None
        clients = training.clients
        clients.model.load_state_dict(arrays.to_torch_state_dict())
        accuracy = training.accuracy_of_mean(*clients.flat_state())
        found = strategy.evaluation.metrics(strategy.relay)
        entry = {
            "round": server_round / steps_per_epoch,
            "step": server_round,
            **found,
            "accuracy_of_mean": accuracy,
            "bytes_uncompressed": found["messages"] * training.mixer.message_bytes,
            "seconds": time.perf_counter() - start,
        }
        folder.append_round(entry)
        log(INFO, "%s: %s", strategy.name, format_evaluation(entry))
        return MetricRecord({"accuracy": accuracy})

    return strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(training.clients.model.state_dict()),
        num_rounds=training.total_steps,
        timeout=timeout,
        evaluate_fn=close_round,
        resume=before,
    )
