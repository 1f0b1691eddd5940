"""`FedBuff`: asynchronous federated learning with buffered aggregation."""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from logging import INFO, WARNING
from typing import Any

import numpy as np
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Message,
    MessageType,
    MetricRecord,
    RecordDict,
)
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.conversions import widen_half
from fl_lowrank.flower.internals import log
from fl_lowrank.flower.node_wait import list_enough_nodes
from fl_lowrank.model.exact_arrays import is_statistic
from fl_lowrank.parsing import values

from .aggregation.patience import Patience
from .checkpoint.progress import TrainingProgress
from .nodes.exclusions import Exclusions
from .reporting.round_metrics import rebuild_metrics
from .running.asynchronous import refuse_restarts, run_versions
from .running.loop import EvaluateFn, RunArguments, ShouldStop

#: The run ends after this many consecutive failures per concurrent client.
_MAX_FAILURES = 3
_WAITING = "Waiting for nodes to connect: %d connected (minimum required: %d)."


def polynomial(staleness: int) -> float:
    """Return the paper's weight of an update that is ``staleness`` versions old."""
    return float((1 + staleness) ** -0.5)


@dataclass(frozen=True)
class Version:
    """A version of the global model; the initial model has the number 1."""

    number: int
    arrays: ArrayRecord


@dataclass(frozen=True)
class TrainingJob:
    """A local training job in flight: its message, and its starting version."""

    message: Message
    version: Version


class FedBuff(FedAvg):
    """Buffered asynchronous aggregation, in which stragglers do not delay the server.

    >>> from fl_lowrank.strategies import Compressed, FedBuff
    >>> strategy = Compressed(FedBuff(concurrency=10, buffer_size=5))

    ``concurrency`` clients train at any time. When one replies, the server samples
    another. Every ``buffer_size`` updates produce a new version of the global model,
    which counts as one round in Flower's arguments. An update is down-weighted by its
    staleness: the number of versions since its client started. With ``buffer_size=1``
    this is FedAsync.

    `Compressed` wraps it like any other strategy. The ``timeout`` of `start` applies to
    each message.

    Parameters
    ----------
    concurrency : int
        Number of clients that train at the same time.
    buffer_size : int
        Number of updates per version.
    server_learning_rate : float
        Factor applied to the mean update.
    staleness : callable
        Maps an update's staleness to its weight; by default ``(1 + s) ** -0.5``.
    **options
        Keyword arguments of ``FedAvg``, except ``fraction_train`` and
        ``min_train_nodes``.

    Raises
    ------
    SettingError
        If a setting is out of range, or one of those two arguments is passed.

    References
    ----------
    J. Nguyen et al., "Federated Learning with Buffered Asynchronous Aggregation",
    AISTATS 2022, arXiv 2106.06639. Unlike in the paper, updates are weighted by their
    number of examples, and statistics such as BatchNorm's running variance are averaged
    with those of the current model, because a sum of stale deltas could make a variance
    negative.
    """

    def __init__(
        self,
        concurrency: int = 10,
        buffer_size: int = 5,
        *,
        server_learning_rate: float = 1.0,
        staleness: Callable[[int], float] = polynomial,
        **options: Any,
    ) -> None:
        who = type(self).__name__
        if conflicting := {"fraction_train", "min_train_nodes"} & options.keys():
            msg = (
                f"{who}: concurrency sets the number of training clients; remove "
                f"{' and '.join(sorted(conflicting))}"
            )
            raise SettingError(msg)
        super().__init__(**options)
        self.concurrency = values.parse_int(who, "concurrency", concurrency, least=1)
        self.buffer_size = values.parse_int(who, "buffer_size", buffer_size, least=1)
        self.server_learning_rate = server_learning_rate
        self.staleness = staleness
        #: Nodes with a pending evaluation, which are not sampled for training.
        self.evaluating: set[int] = set()
        self._reset()

    def _reset(self) -> None:
        """Reset the state for a new run."""
        self.under_way: list[TrainingJob] = []
        self.version = Version(0, ArrayRecord())
        self._too_few: set[int] = set()  # node counts that were already logged
        self._patience = Patience(
            type(self).__name__, _MAX_FAILURES * self.concurrency, "training jobs"
        )
        self._empty_buffer()

    def _empty_buffer(self) -> None:
        """Empty the buffer. Its attribute names are checkpoint keys (`InnerState`)."""
        self.buffered: dict[str, np.ndarray[Any, Any]] = {}  # weighted sums of deltas
        self.dtypes: dict[str, str] = {}  # of the arrays in replies
        self.ages: list[int] = []  # staleness of each update
        self.examples: list[float] = []
        self.metrics: list[dict[str, MetricRecord]] = []

    def summary(self) -> None:
        """Log the settings."""
        log(INFO, "\t├──> Concurrency: %s", self.concurrency)
        log(INFO, "\t├──> Buffer size: %s", self.buffer_size)
        log(
            INFO,
            "\t└──> Fraction of clients that evaluate: %.2f",
            self.fraction_evaluate,
        )

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Sample idle clients until ``concurrency`` clients are training."""
        if self.version.arrays is not arrays or self.version.number != server_round:
            self.version = Version(server_round, arrays)
        nodes, is_enough = list_enough_nodes(grid, self.min_available_nodes)
        busy = {job.message.metadata.dst_node_id for job in self.under_way}
        idle = [node for node in nodes if node not in busy | self.evaluating]
        count = min(self.concurrency - len(self.under_way), len(idle))
        if not is_enough:
            if not self.under_way and len(nodes) not in self._too_few:
                self._too_few.add(len(nodes))
                log(INFO, _WAITING, len(nodes), self.min_available_nodes)
            return []
        if count <= 0:
            return []
        # Copy the config, because queued messages may still refer to it.
        config = ConfigRecord({**config, "server-round": server_round})
        content = RecordDict(
            {self.arrayrecord_key: arrays, self.configrecord_key: config}
        )
        messages = [
            Message(content, node, MessageType.TRAIN)
            for node in random.sample(idle, count)
        ]
        self.under_way += [TrainingJob(message, self.version) for message in messages]
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Add updates to the buffer, and return a new version once it is full.

        Raises
        ------
        ProtocolError
            If three times ``concurrency`` consecutive training jobs have failed.
        """
        for reply in replies:
            request = reply.metadata.reply_to_message_id
            ids = [job.message.metadata.message_id for job in self.under_way]
            if request not in ids:
                continue  # late or repeated
            job = self.under_way.pop(ids.index(request))
            reason = self._add_to_buffer(reply, job.version, server_round)
            if reason:
                node = job.message.metadata.dst_node_id
                text = "%s: no usable update from node %s: %s"
                log(WARNING, text, type(self).__name__, node, reason)
            if not Exclusions.is_failure(reply):
                continue
            errors = [reply] if reply.has_error() else []
            self._patience.record_outcome(
                usable=not reason, answered=True, errors=errors
            )
        if len(self.ages) < self.buffer_size:
            return None, None
        arrays = self._new_version()
        contents = [RecordDict(dict(records)) for records in self.metrics]
        metrics = self.train_metrics_aggr_fn(contents, self.weighted_by_key)
        metrics = rebuild_metrics(metrics, dict(metrics.items()))  # the app may keep it
        metrics.setdefault("staleness", sum(self.ages) / len(self.ages))
        self.version = Version(server_round + 1, arrays)
        self._empty_buffer()
        return arrays, metrics

    def _add_to_buffer(self, reply: Message, base: Version, server_round: int) -> str:
        """Add an update to the buffer; return the reason for a rejection, if any."""
        if reply.has_error():
            return str(reply.error.reason)
        records = list(reply.content.array_records.values())
        metrics = dict(reply.content.metric_records.items())
        weights = [record.get(self.weighted_by_key) for record in metrics.values()]
        if len(weights) != 1 or not isinstance(weights[0], int | float):
            return f"expected one MetricRecord with {self.weighted_by_key!r}"
        new = {
            name: array.numpy() for record in records for name, array in record.items()
        }
        shapes = {name: tuple(array.shape) for name, array in base.arrays.items()}
        if len(records) != 1 or {name: x.shape for name, x in new.items()} != shapes:
            return "expected one ArrayRecord with the arrays of the model"
        age, examples = server_round - base.number, float(weights[0])
        weight = examples * self.staleness(age)
        for name, value in new.items():
            before, factor = base.arrays[name].numpy(), self.server_learning_rate
            if _is_averaged(name, before, value):
                # A sum of stale deltas could make a variance negative.
                before, factor = self.version.arrays[name].numpy(), 1.0
            change = value.astype(np.result_type(value, np.float32)) - before
            change *= factor * weight
            known = self.buffered.get(name)
            self.buffered[name] = change if known is None else known + change
            self.dtypes[name] = str(value.dtype)
        self.ages.append(age)
        self.examples.append(examples)
        self.metrics.append(metrics)
        return ""

    def _new_version(self) -> ArrayRecord:
        """Return the global model plus the weighted mean of the buffered updates."""
        total = sum(self.examples) or 1.0  # without examples, the sums are zero too
        arrays = {}
        for name, array in self.version.arrays.items():
            old = array.numpy()
            if old.dtype.kind != "f" and not self.buffered[name].any():
                arrays[name] = Array(old)  # float64 cannot hold all 64-bit integers
                continue
            new = old + self.buffered[name] / total
            # An integer array stays integer only if clients return it so: counters do,
            # weights that were initialized with integers do not.
            dtype = old.dtype if old.dtype.kind == "f" else np.dtype(self.dtypes[name])
            if old.dtype.kind == "f" and self.dtypes[name] != array.dtype:
                dtype = np.dtype(widen_half(array.dtype))
            if dtype.kind in "iu":
                new = np.rint(new)
            arrays[name] = Array(np.asarray(new, dtype))
        return ArrayRecord(arrays)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Sample clients to evaluate a version, unless too few are connected."""
        needed = max(self.min_available_nodes, self.min_evaluate_nodes)
        _, is_enough = list_enough_nodes(grid, needed)
        if not is_enough:
            return []  # FedAvg would block here
        config = ConfigRecord(dict(config))
        return super().configure_evaluate(server_round, arrays, config, grid)

    def renewed(self, content: RecordDict, progress: TrainingProgress) -> RecordDict:
        """Return a queued message's content with the latest version of the model."""
        records = dict(content.items())
        config = content.config_records.get(self.configrecord_key, ConfigRecord())
        records[self.arrayrecord_key] = progress.arrays
        records[self.configrecord_key] = ConfigRecord(
            {**config, "server-round": progress.round}
        )
        return RecordDict(records)

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float | None = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: EvaluateFn | None = None,
        should_stop: ShouldStop | None = None,
        *,
        progress: TrainingProgress | None = None,
    ) -> Result:
        """Train until ``num_rounds`` new versions of the global model exist.

        Parameters
        ----------
        grid : Grid
            Connection to the nodes.
        initial_arrays : ArrayRecord
            The initial global model.
        num_rounds : int
            Number of versions to produce, including those of a resumed run.
        timeout : float, optional
            Seconds from sending a message until its reply must be complete. After that
            the message counts as lost, and its node can be sampled again. None means 12
            hours.
        train_config, evaluate_config : ConfigRecord, optional
            Configuration that is sent to the nodes.
        evaluate_fn : callable, optional
            Evaluates each version on the server.
        should_stop : callable, optional
            Called after each version with its number and the result so far. The run
            ends if it returns True.
        progress : TrainingProgress, optional
            State of a resumed run; `Compressed` passes it.

        Raises
        ------
        ProtocolError
            If three times ``concurrency`` consecutive training jobs have failed.
        """
        log(INFO, "Starting %s strategy:", type(self).__name__)
        self.summary()
        self._reset()
        plan = RunArguments(
            grid,
            num_rounds,
            timeout,
            ConfigRecord() if train_config is None else train_config,
            ConfigRecord() if evaluate_config is None else evaluate_config,
            evaluate_fn,
            should_stop,
        )
        progress = progress or TrainingProgress(ArrayRecord())
        progress.arrays = progress.arrays or initial_arrays
        plan.track_configs(progress)
        with refuse_restarts(grid):
            return run_versions(self, plan, progress)


def _is_averaged(name: str, *values: np.ndarray[Any, Any]) -> bool:
    """Return whether an array is a statistic or counter in both model and reply."""
    return all(is_statistic(name, str(array.dtype)) for array in values)
