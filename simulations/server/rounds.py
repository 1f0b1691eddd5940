"""After each round: evaluate the global model, and append to rounds.jsonl."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from flwr.app import ArrayRecord, MetricRecord
from torch import Tensor, nn

from fl_lowrank.flower.internals import is_deployed
from fl_lowrank.strategies import Ledger
from fl_lowrank.strategies.checkpoint.files import read_checkpoint, read_progress
from fl_lowrank.tools.testing import TimedGrid

from ..config import Settings
from ..data import TEXTS
from ..local.training import Scores, compute_scores, evaluate, select_server_device
from ..messages.device_reports import log_devices
from ..models.state import load_state
from ..storage.client_state import count_lost_states
from ..storage.results import LIMITED, LOST_STATE, NUM_SERVED, Round, RunFolder
from .annealed import Annealed


@dataclass(frozen=True)
class StoredProgress:
    """The progress stored in a checkpoint.

    Attributes
    ----------
    round : int
        The last completed round.
    arrays : ArrayRecord
        The global model after that round.
    ledger : Ledger
        The traffic of all completed rounds.
    evaluations : dict[int, MetricRecord]
        Accuracy and loss of the global model, by round. The last round is missing,
        because the checkpoint is written before the evaluation.
    run_id : str
        The ID under which clients store their state.
    clients : tuple of str
        The keys of the clients that have a residual or a reference.
    """

    round: int
    arrays: ArrayRecord
    ledger: Ledger
    evaluations: dict[int, MetricRecord]
    run_id: str = ""
    clients: tuple[str, ...] = ()

    @classmethod
    def read(cls, checkpoint: Path, initial: ArrayRecord) -> StoredProgress:
        """Read a checkpoint of `Compressed`.

        The stored model must match `initial` in names, shapes and dtypes.
        """
        state = read_checkpoint("Compressed", checkpoint, "book")
        progress = read_progress("Compressed", checkpoint, state, initial)
        ledger = Ledger.resumed(state["ledger"])
        clients = state["book"]["members"]  # which is empty without error feedback
        if not clients and state["downlink"] is not None:
            clients = ledger.clients
        return cls(
            progress.round,
            progress.arrays,
            ledger,
            progress.result.evaluate_metrics_serverapp,
            state["book"]["fid"],
            tuple(clients),
        )


class RoundRecorder:
    """Writes one line of rounds.jsonl per round, for new and resumed runs.

    The `limited_classes`, which only limited clients hold, get their own accuracy.
    """

    def __init__(
        self,
        model: nn.Module,
        test_set: tuple[Tensor, Tensor],
        strategy: Annealed,
        folder: RunFolder,
        settings: Settings,
        clock: TimedGrid | None = None,
        limited_classes: Sequence[int] = (),
    ) -> None:
        device = select_server_device(settings.device)
        self._model = model.to(device)
        #: Simulated clients share the server's machine, and so could use its GPU.
        self._expects_gpu = (
            device.type != "cpu" and settings.device == "auto" and not is_deployed()
        )
        self._has_logged_devices = False
        self._test = test_set
        self._is_limited = torch.isin(test_set[1], torch.tensor(limited_classes))
        self._strategy = strategy
        self._folder = folder
        self._settings = settings
        self._clock = clock
        self._last = time.perf_counter()
        self._resumed_round = 0  # the last round of the checkpoint
        self._earlier_hours = 0.0  # the virtual clock starts from 0 at a resume

    def close(self, server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        """Evaluate and record a completed round; this is the ``evaluate_fn``."""
        measured = self._evaluate(server_round, arrays)
        now = time.perf_counter()
        if server_round and server_round == self._resumed_round:
            self._last = now
            if self._clock is not None:  # the clients have repeated their evaluation
                self._earlier_hours -= self._clock.now / 3600.0
            return measured or None  # this round is already recorded
        entry: Round = {**self._strategy.read_metrics(server_round), **measured}
        if server_round > 0:
            entry["array_bytes"] = self._strategy.array_bytes
            entry["devices"] = sorted(self._strategy.devices)
            entry[NUM_SERVED] = len(self._strategy.ledger.clients)
            entry["num_lost"] = self._strategy.num_lost
            if self._strategy.waiting_seconds is not None:
                entry["waiting_seconds"] = self._strategy.waiting_seconds
            entry |= self._strategy.describe_references()
            if self._strategy.devices and not self._has_logged_devices:
                self._has_logged_devices = True
                log_devices(self._strategy.devices, expects_gpu=self._expects_gpu)
            self._strategy.devices.clear()
            self._strategy.num_lost = 0
        if self._clock is not None:
            entry["hours"] = self._earlier_hours + self._clock.now / 3600.0
        self._folder.append_round(entry | {"seconds": now - self._last})
        self._last = now
        return measured or None

    def complete(self) -> None:
        """Add late metrics to each line, such as those of asynchronous evaluation."""
        read_metrics = self._strategy.read_metrics
        lines = self._folder.read_rounds()
        self._folder.write_rounds([e | read_metrics(e["round"]) for e in lines])

    def resume_from(self, done: StoredProgress) -> None:
        """Restore any lines that are missing for the rounds of a checkpoint.

        A run may have stopped between writing a round's checkpoint and its line, or may
        be resumed in a different folder.
        """
        lines: dict[int, Round] = {
            entry["round"]: entry for entry in self._folder.read_rounds()
        }
        # If no round was completed, round 0 is evaluated again.
        for number in range(done.round + 1 if done.round else 0):
            if number in lines:
                continue
            measured = done.evaluations.get(number, MetricRecord())
            if number == done.round and not measured:
                measured = self._evaluate(number, done.arrays)
            lines[number] = {**done.ledger.round(number), **measured}
        if done.round:
            self._amend_last_line(lines[done.round], done)
        self._resumed_round = done.round
        kept = [lines[number] for number in sorted(lines) if number <= done.round]
        if self._clock is not None and done.round:
            for line in kept:  # a restored line gets the last time that is known
                self._earlier_hours = line.setdefault("hours", self._earlier_hours)
        self._folder.write_rounds(kept)

    def _amend_last_line(self, line: Round, done: StoredProgress) -> None:
        """Note lost client state, and drop a final evaluation that no longer is one."""
        settings = self._settings
        if done.round >= settings.num_rounds:
            return
        if not settings.evaluates_after(done.round):  # it would enter the reported mean
            for key in *Scores._fields, LIMITED:
                line.pop(key, None)
        if is_deployed():  # the state is on other machines
            return
        if count := count_lost_states(settings, done.run_id, done.clients):
            line[LOST_STATE] = count

    def _evaluate(self, server_round: int, arrays: ArrayRecord) -> MetricRecord:
        if not self._settings.evaluates_after(server_round):
            return MetricRecord()
        load_state(self._model, arrays.to_torch_state_dict())
        if server_round == self._settings.num_rounds:
            self._folder.write_model(self._model)
        scores = compute_scores(self._model, *self._test, self._settings.batch_size)
        measured = MetricRecord({"accuracy": scores.accuracy, "loss": scores.loss})
        if self._settings.dataset not in TEXTS:
            measured["balanced_accuracy"] = scores.balanced_accuracy
        if self._is_limited.any():
            x, y = (tensor[self._is_limited] for tensor in self._test)
            measured[LIMITED] = evaluate(self._model, x, y, self._settings.batch_size)[
                1
            ]
        return measured
