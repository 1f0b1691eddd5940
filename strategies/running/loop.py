"""The round loop of `Compressed`, modeled on Flower's ``Strategy.start``.

Unlike Flower's loop, it can resume from a checkpoint, and it raises an error after
too many rounds without a usable reply.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from logging import INFO, WARNING
from typing import Any, TypeAlias

import numpy as np
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Message,
    MetricRecord,
)
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy
from numpy.typing import NDArray

from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import log
from fl_lowrank.runtime.default_device import device_of_app

from ..ledger import METRIC_KEYS, select_logged_metrics
from ..nodes.server_errors import retry_on_server_errors
from ..nodes.waiting import ReplyCollector

#: The number of consecutive rounds without a usable reply that ends a run.
MAX_EMPTY_ROUNDS = 3

EvaluateFn: TypeAlias = Callable[[int, ArrayRecord], MetricRecord | None]
ShouldStop: TypeAlias = Callable[[int, Result], bool]
_TABLES = (
    "train_metrics_clientapp",
    "evaluate_metrics_clientapp",
    "evaluate_metrics_serverapp",
)


@dataclass
class TrainingProgress:
    """The global model, the round number and the metrics of a run.

    Attributes
    ----------
    arrays : ArrayRecord
        The global model.
    round : int
        The last completed round; 0 before the first.
    result : Result
        The result that ``start`` will return.
    first : list of str
        Names, dtypes and shapes of the initial model. Training may change these: trees
        grow, and averaging turns integers into floats. If the list is empty, those of
        ``arrays`` apply.
    is_evaluated : bool
        Whether the result includes the evaluations of the last round.
    app_keys : frozenset of str
        The keys of the ledger's metrics that the app uses for metrics of its own.
    """

    arrays: ArrayRecord
    round: int = 0
    result: Result = field(default_factory=Result)
    first: list[str] = field(default_factory=list)
    is_evaluated: bool = False
    app_keys: frozenset[str] = frozenset()
    _lines: dict[str, dict[int, bytes]] = field(default_factory=dict)

    def record_app_keys(self, metrics: MetricRecord) -> None:
        """Reserve the keys of the app's training metrics for the app, in all rounds.

        An app may report a metric only now and then, and the ledger's values must not
        fill the gaps.
        """
        new = METRIC_KEYS.intersection(metrics) - self.app_keys
        if not new:
            return
        self.app_keys |= new
        for earlier in self.result.train_metrics_clientapp.values():
            for key in new.intersection(earlier):
                del earlier[key]
        self._lines.clear()

    def omit_app_keys(self, totals: Mapping[str, float]) -> dict[str, float]:
        """Return the ledger's metrics of a round, without those that the app uses."""
        return {k: v for k, v in totals.items() if k not in self.app_keys}

    def record_train_metrics(self, round_: int, metrics: MetricRecord | None) -> None:
        """Log the aggregated metrics of a round, and add them to the result."""
        if metrics is not None:
            text = "\t└──> Aggregated MetricRecord: %s"
            log(INFO, text, select_logged_metrics(metrics, self.app_keys))
            self.result.train_metrics_clientapp[round_] = metrics

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "arrays": self.arrays,
            "round": self.round,
            "aggregated": bool(self.result.arrays),
            "metrics": [self._serialize_table(table) for table in _TABLES],
            "first": self.first,
            "evaluated": self.is_evaluated,
            "app_keys": sorted(self.app_keys),
        }

    def _serialize_table(self, table: str) -> NDArray[np.uint8]:
        """Return a metrics table as JSON lines; each round is serialized only once."""
        lines = self._lines.setdefault(table, {})
        for round_, metrics in getattr(self.result, table).items():
            if round_ not in lines:
                lines[round_] = json.dumps([round_, dict(metrics.items())]).encode()
        return np.frombuffer(b"\n".join(lines.values()), np.uint8)

    @classmethod
    def from_state_dict(cls, plain: dict[str, Any]) -> TrainingProgress:
        """Restore the progress from its state in a checkpoint."""
        result = Result()
        for table, rows in zip(_TABLES, plain["metrics"], strict=True):
            for round_, metrics in map(json.loads, rows.tobytes().splitlines()):
                getattr(result, table)[round_] = MetricRecord(metrics)
        if plain["aggregated"]:
            result.arrays = plain["arrays"]
        return cls(
            arrays=plain["arrays"],
            round=plain["round"],
            result=result,
            first=list(plain["first"]),
            is_evaluated=plain["evaluated"],
            app_keys=frozenset(plain["app_keys"]),
        )


@dataclass
class Patience:
    """Ends a run after too many consecutive rounds without a usable reply.

    Attributes
    ----------
    who : str
        Name of the strategy, for the error message.
    most : int
        The number of consecutive empty rounds or requests that ends the run.
    what : str
        The unit that is counted, for the error message, such as ``rounds``.
    num_empty : int
        The number of rounds or requests since the last usable reply.
    """

    who: str = "Compressed"
    most: int = MAX_EMPTY_ROUNDS
    what: str = "rounds"
    num_empty: int = 0

    def record_outcome(
        self,
        *,
        usable: bool,
        answered: bool = False,
        errors: Sequence[Message] = (),
        count: int = 1,
    ) -> None:
        """Count ``count`` more rounds or requests, with or without a usable reply.

        Raises
        ------
        ProtocolError
            If too many in a row had no usable reply.
        """
        self.num_empty = 0 if usable else self.num_empty + count
        if self.num_empty < self.most:
            return
        why = "no node answered; check that the nodes are running, or raise the timeout"
        if errors:
            why = f"the last error was: {errors[-1].error.reason}"
        elif answered:
            why = "all replies were rejected, and the log says why"
        msg = (
            f"{self.who}: {self.num_empty} {self.what} in a row without a usable "
            f"reply; {why}"
        )
        raise ProtocolError(msg)


@dataclass(frozen=True)
class RunArguments:
    """The arguments of `Strategy.start`."""

    grid: Grid
    num_rounds: int
    timeout: float | None
    train_config: ConfigRecord
    evaluate_config: ConfigRecord
    evaluate_fn: EvaluateFn | None
    should_stop: ShouldStop | None = None

    def __post_init__(self) -> None:
        retry_on_server_errors(self.grid, self.timeout)

    def evaluate(self, progress: TrainingProgress) -> None:
        """Call the app's ``evaluate_fn``, and record its metrics."""
        if self.evaluate_fn is None:
            return
        with device_of_app():
            metrics = self.evaluate_fn(progress.round, progress.arrays)
        text = "Evaluation of round %s on the server: %s"
        log(INFO, text, progress.round, metrics)
        if metrics is not None:
            progress.result.evaluate_metrics_serverapp[progress.round] = metrics

    def rounds_left(self, progress: TrainingProgress) -> range:
        """Return the remaining rounds; warn if the checkpoint covers them all."""
        if 0 < self.num_rounds <= progress.round:
            text = (
                "Nothing is trained: the checkpoint is from round %s, and "
                "num_rounds=%s includes the earlier rounds; raise it to continue"
            )
            log(WARNING, text, progress.round, self.num_rounds)
        return range(progress.round + 1, self.num_rounds + 1)

    def should_stop_after(self, round_: int, result: Result) -> bool:
        """Return whether the app's ``should_stop`` ends the run, and log if so."""
        if self.should_stop is None:
            return False
        with device_of_app():
            stops = self.should_stop(round_, result)
        if not stops:
            return False
        log(INFO, "Stopping early after round %s", round_)
        return True


def run_rounds(
    strategy: Strategy,
    plan: RunArguments,
    progress: TrainingProgress,
    save: Callable[[], None],
    *,
    overlaps: Callable[[], bool] = lambda: False,
) -> Result:
    """Train and evaluate round by round, as Flower's ``Strategy.start`` does.

    Parameters
    ----------
    strategy : Strategy
        Configures the messages and aggregates the replies.
    plan : RunArguments
        The arguments of the run, which ends after round ``num_rounds``.
    progress : TrainingProgress
        Updated after every round.
    save : callable
        Writes a checkpoint. It is called after each aggregation, before any message
        acknowledges the updates, and at the end. A resumed run repeats the evaluations
        that the checkpoint lacks.
    overlaps : callable, optional
        Returns whether the next round's train messages may be sent before the clients
        have evaluated the last model. This saves latency; the strategy then receives
        the evaluations after it has configured the next round.
    """
    begin = time.monotonic()
    result = progress.result
    result.arrays = progress.arrays
    clients = ReplyCollector(plan.grid)
    evaluating: list[Message] | None = None  # requests that await their replies

    def evaluate() -> None:
        nonlocal evaluating
        if progress.round > 0:  # as in Flower, clients skip the initial model
            evaluating = list(
                strategy.configure_evaluate(
                    progress.round, progress.arrays, plan.evaluate_config, plan.grid
                )
            )
            clients.send(evaluating)
            if not overlaps():
                receive_replies()
        with clients.prefetch_meanwhile():
            plan.evaluate(progress)

    def receive_replies(*, trains: bool = False) -> list[Message]:
        """Wait for all replies; aggregate the evaluations, and return the others."""
        nonlocal evaluating
        replies = list(clients.receive(plan.timeout))
        if evaluating is None:
            return replies
        ids = {request.metadata.message_id for request in evaluating}
        evaluating = None
        updates = []
        evaluations = []
        for reply in replies:
            if trains and reply.metadata.reply_to_message_id not in ids:
                updates.append(reply)
            else:
                evaluations.append(reply)
        metrics = strategy.aggregate_evaluate(progress.round, evaluations)
        if metrics is not None:
            text = "Evaluation of round %s by clients: %s"
            log(INFO, text, progress.round, metrics)
            result.evaluate_metrics_clientapp[progress.round] = metrics
        return updates

    if not progress.is_evaluated:
        evaluate()
    for round_ in plan.rounds_left(progress):
        log(INFO, "")
        log(INFO, "[ROUND %s/%s]", round_, plan.num_rounds)
        with clients.prefetch_meanwhile():  # the strategy may wait for nodes
            requests = strategy.configure_train(
                round_, progress.arrays, plan.train_config, plan.grid
            )
            clients.send(requests)
        arrays, metrics = strategy.aggregate_train(round_, receive_replies(trains=True))
        if arrays is not None:
            progress.arrays = result.arrays = arrays
        progress.record_train_metrics(round_, metrics)
        progress.round = round_
        progress.is_evaluated = False
        save()
        evaluate()
        if plan.should_stop_after(round_, result):
            break
    if evaluating is not None:
        receive_replies()
    progress.is_evaluated = True
    save()
    log(INFO, "")
    log(INFO, "Training finished in %.2f s", time.monotonic() - begin)
    log(INFO, "")
    log(INFO, "Final results:")
    trained = {
        k: select_logged_metrics(m, progress.app_keys)
        for k, m in result.train_metrics_clientapp.items()
    }
    for line in str(replace(result, train_metrics_clientapp=trained)).splitlines():
        log(INFO, "\t%s", line)
    return result
