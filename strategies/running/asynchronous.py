"""The server loop of asynchronous training, as used by `FedBuff`.

`run_rounds` sends all messages of a round together and waits for all replies. Here each
client gets its next message as soon as it has answered the previous one.
"""

import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from logging import INFO
from typing import Protocol

from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Message,
    MessageType,
    MetricRecord,
    RecordDict,
)
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result

from fl_lowrank.flower.internals import MAX_TTL, is_deployed, log

from ..checkpoint.progress import TrainingProgress
from ..grid import CompressedGrid
from ..incoming.matching import error_reply
from ..incoming.withheld import is_withheld_id
from ..ledger import Purpose
from ..nodes.forwarding import ForwardingGrid
from ..nodes.grid_traits import needs_liveness_polling, read_clock
from ..nodes.liveness import unavailable_reply
from ..nodes.polling import MIN_POLL_SECONDS, compute_safe_pause, poll_in_background
from ..nodes.reply_watch import ReplyWatch
from ..nodes.waiting import POLL_SECONDS, await_delivery
from .connection import wrap_grid
from .loop import RunArguments

_MAX_POLL_SECONDS = 3.0  # between two polls, with backoff
#: Timeout in seconds if the user passes None: Flower's default time-to-live.
_DEFAULT_TIMEOUT = 43_200.0


class AsynchronousStrategy(Protocol):
    """What `run_versions` requires of a strategy."""

    #: Nodes with a pending evaluation, which must not be sampled for training.
    evaluating: set[int]

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Return training requests for idle nodes, without blocking."""

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Consume replies, and return arrays once they complete a new version."""

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return evaluation requests, without blocking."""

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        """Aggregate the replies of one evaluation."""

    def renewed(self, content: RecordDict, progress: TrainingProgress) -> RecordDict:
        """Return a queued message's content with the latest version of the model."""


@dataclass
class NodeQueues:
    """Keeps at most one message per node in flight, and collects the replies.

    A SuperNode handles one message at a time. In a simulation, two messages to one node
    could run concurrently, and one would overwrite the state that the other has saved.

    Attributes
    ----------
    grid : Grid
        Connection to the nodes.
    timeout : float, optional
        Seconds after which a message counts as lost.
    queued : list of Message
        Queued messages, whose nodes have yet to answer an earlier one.
    in_flight : dict
        Sent messages that await their replies, by ID.
    """

    grid: Grid
    timeout: float | None = None
    queued: list[Message] = field(default_factory=list)
    in_flight: dict[str, Message] = field(default_factory=dict)
    _answered: deque[tuple[Message, Message]] = field(default_factory=deque)
    _poll_seconds: float = MIN_POLL_SECONDS
    _poll_by: float = 0.0  # latest time of the next poll, by the grid's clock
    _watch: ReplyWatch = field(init=False)
    _is_on_superlink: bool = field(init=False)

    def __post_init__(self) -> None:
        is_plain = not isinstance(self.grid, CompressedGrid)
        if is_plain:
            self.grid = wrap_grid(self.grid, None)
        self._watch = ReplyWatch(self.grid, checks_nodes=is_plain)
        self._is_on_superlink = needs_liveness_polling(self.grid) or is_deployed()

    def nodes(self, kind: str) -> set[int]:
        """Return the nodes with a queued or sent message of this type."""
        every = [*self.queued, *self.in_flight.values()]
        return {
            m.metadata.dst_node_id for m in every if m.metadata.message_type == kind
        }

    def send(self, messages: Iterable[Message] = ()) -> None:
        """Send messages to idle nodes, and queue those to busy nodes."""
        busy = {message.metadata.dst_node_id for message in self.in_flight.values()}
        due, ready = [*self.queued, *messages], list[Message]()
        self.queued = []
        for message in due:
            node = message.metadata.dst_node_id
            if node in busy:
                self.queued.append(message)
            else:
                ready.append(message)
                busy.add(node)
        if not ready:
            return
        for message in ready:
            # Flower counts from the creation, but time in the queue must not count.
            age = time.time() - message.metadata.created_at
            message.metadata.ttl = age + min(self.timeout or _DEFAULT_TIMEOUT, MAX_TTL)
        taken = set(self._watch.push(ready))
        for message in ready:
            if message.metadata.message_id in taken:
                self.in_flight[message.metadata.message_id] = message
            else:  # Flower has rejected the message
                self._answered.append((message, unavailable_reply(message)))

    def receive(self) -> Iterator[tuple[Message, Message]]:
        """Yield the new (request, reply) pairs; sleep briefly if there are none.

        The pairs include those that `poll_meanwhile` finds during the iteration.
        """
        self._poll()
        # A withheld message is answered at once, and so would the next one be.
        if any(not is_withheld_id(m.metadata.message_id) for m, _ in self._answered):
            self._poll_seconds = MIN_POLL_SECONDS
        else:
            safe_pause = max(self._poll_by - read_clock(self.grid), 0.0)
            time.sleep(min(self._poll_seconds, safe_pause))
            self._poll_seconds = min(2.0 * self._poll_seconds, _MAX_POLL_SECONDS)
        while self._answered:
            yield self._answered.popleft()

    def poll_meanwhile(self) -> AbstractContextManager[None]:
        """Return a context in which replies are pulled before they can be dropped."""

        def poll_if_due() -> None:
            if read_clock(self.grid) >= self._poll_by:
                self._poll()

        return poll_in_background(poll_if_due, MIN_POLL_SECONDS)

    def _poll(self) -> None:
        if self.in_flight:
            for reply in self._watch.pull(list(self.in_flight)):
                request = self.in_flight.pop(reply.metadata.reply_to_message_id, None)
                if request is not None:
                    self._answered.append((request, reply))
        now = read_clock(self.grid)
        seconds_left = self._watch.find_first_expiry() - now
        pause = compute_safe_pause(seconds_left)
        if self._is_on_superlink:  # where polls also watch the nodes
            pause = min(pause, POLL_SECONDS)
        self._poll_by = now + pause

    def close(self) -> None:
        """Stop waiting for replies, but wait until the messages are delivered."""
        await_delivery(self.grid, self.in_flight.values())
        if isinstance(self.grid, ForwardingGrid):
            self.grid.give_up(self.in_flight)


@dataclass
class _Evaluation:
    """The clients' latest evaluation; only one runs at a time.

    Attributes
    ----------
    version : int
        The version at which the evaluation began, under which its metrics are recorded.
    nodes : list of int
        The nodes that were sampled.
    num_awaited : int
        The number of requests that have no reply yet.
    replies : list of Message
        The replies that have not been aggregated.
    """

    version: int
    nodes: list[int] = field(default_factory=list)
    num_awaited: int = 0
    replies: list[Message] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        """Whether all replies have arrived, and have yet to be aggregated."""
        return self.num_awaited == 0 and bool(self.replies)

    def has_covered(self, version: int) -> bool:
        """Return whether the evaluation has ended, and began at this version."""
        return self.num_awaited == 0 and self.version == version

    def add_reply(self, reply: Message) -> None:
        """Keep a reply; a request that has failed has an error reply."""
        self.replies.append(reply)
        self.num_awaited -= 1

    def aggregate_if_complete(
        self, strategy: AsynchronousStrategy, result: Result
    ) -> None:
        """Add the metrics to the result once, when the last reply has arrived."""
        if not self.is_complete:
            return
        metrics = strategy.aggregate_evaluate(self.version, self.replies)
        self.replies = []
        if metrics is not None:
            log(INFO, "Evaluation of version %s by clients: %s", self.version, metrics)
            result.evaluate_metrics_clientapp[self.version] = metrics


def _seeded_sampling(
    grid: Grid, purpose: Purpose, *keys: int
) -> AbstractContextManager[None]:
    """Seed client sampling with the seed of `Compressed`, if there is one."""
    if isinstance(grid, CompressedGrid):
        return grid.drawing(purpose, *keys)
    return nullcontext()


@contextmanager
def refuse_restarts(grid: Grid) -> Iterator[None]:
    """Let ``restart()`` raise while jobs and a buffer hold updates of older models."""
    if not isinstance(grid, CompressedGrid):
        yield
        return
    grid._run.is_buffered = True
    try:
        yield
    finally:
        grid._run.is_buffered = False


def _list_resting_nodes(grid: Grid, *, has_begun: bool, is_stuck: bool) -> set[int]:
    """Return the nodes that have used up their byte limits.

    Limits are per version, which ``has_begun`` with its first job. If the run
    ``is_stuck``, only these nodes can complete the version.
    """
    if not isinstance(grid, CompressedGrid) or not has_begun:
        return set()
    with grid._run.lock:
        limits, round_ = grid._run.outbox.limits, grid._counter.round
        spent = limits.list_spent_nodes(round_)
        if spent and is_stuck:
            limits.renew_limits(round_)
            return set()
    return spent


def _withhold_if_skewed(grid: Grid, evaluation: _Evaluation) -> None:
    """Replace the results by errors, if lagging models have left too few of them."""
    if isinstance(grid, CompressedGrid) and evaluation.is_complete:
        with grid._run.lock:
            reason = grid._run.outbox.limits.explain_skew(evaluation.nodes)
        if reason is not None:
            evaluation.replies = [error_reply(r, reason) for r in evaluation.replies]


def run_versions(
    strategy: AsynchronousStrategy, plan: RunArguments, progress: TrainingProgress
) -> Result:
    """Produce versions of the global model while clients train continuously.

    A client evaluates between two training jobs, on the version that is the latest at
    that time. Once all have replied, the next evaluation starts if a newer version
    exists. The final version is therefore always evaluated.

    Parameters
    ----------
    strategy : AsynchronousStrategy
        Configures the messages, and aggregates replies into new versions.
    plan : RunArguments
        Settings of the run. The timeout applies to each message.
    progress : TrainingProgress
        Updated after every version, which counts as a round.
    """
    begin = time.monotonic()
    if isinstance(plan.grid, CompressedGrid):
        plan.grid.begin(progress.arrays)
    queues = NodeQueues(plan.grid, plan.timeout)
    result = progress.result
    result.arrays = progress.arrays
    if progress.round == 0:  # not a resumed run
        plan.evaluate(progress)
    last_version = max(plan.rounds_left(progress), default=progress.round)
    evaluation = _Evaluation(progress.round)  # clients skip the starting version
    num_jobs = 0  # training jobs; each is sampled from its own random stream
    sampled_version: int | None = None  # of the last job
    is_stuck = False  # whether the last pass has found no node to send anything to

    while progress.round < last_version or not evaluation.has_covered(progress.round):
        version = progress.round
        messages = list[Message]()

        # Step 1: begin to evaluate a new version, unless an evaluation is running.
        if evaluation.num_awaited == 0 and evaluation.version < version:
            with _seeded_sampling(plan.grid, "evaluate", version):
                messages += strategy.configure_evaluate(
                    version, progress.arrays, plan.evaluate_config, plan.grid
                )
            nodes = [message.metadata.dst_node_id for message in messages]
            evaluation = _Evaluation(version, nodes, num_awaited=len(nodes))

        # Step 2: give the latest model to the messages that wait for a busy node.
        for message in queues.queued:
            message.content = strategy.renewed(message.content, progress)

        # Step 3: sample clients to train. Evaluating and resting nodes are not idle.
        evaluating = queues.nodes(MessageType.EVALUATE)
        evaluating |= {message.metadata.dst_node_id for message in messages}
        strategy.evaluating = evaluating | _list_resting_nodes(
            plan.grid,
            has_begun=sampled_version == version,
            is_stuck=is_stuck and version < last_version,
        )
        if version < last_version:
            with _seeded_sampling(plan.grid, "train", version + 1, num_jobs):
                jobs = strategy.configure_train(
                    version + 1, progress.arrays, plan.train_config, plan.grid
                )
            num_jobs += len(jobs)
            messages += jobs
            sampled_version = version if jobs else sampled_version
        is_stuck = not (messages or queues.queued or queues.in_flight)
        queues.send(messages)

        # Step 4: take the replies one by one, since any update may complete a version.
        for request, reply in queues.receive():
            if request.metadata.message_type == MessageType.EVALUATE:
                evaluation.add_reply(reply)
                continue
            if progress.round >= last_version:
                continue  # training has ended, so this update is not needed
            arrays, metrics = strategy.aggregate_train(progress.round + 1, [reply])
            if arrays is None:
                continue  # the next version needs more updates
            progress.arrays = result.arrays = arrays
            progress.round += 1
            log(INFO, "")
            log(INFO, "[VERSION %s/%s]", progress.round, plan.num_rounds)
            if metrics is not None:
                progress.record_app_keys(metrics)
            progress.record_train_metrics(progress.round, metrics)
            with queues.poll_meanwhile():
                plan.evaluate(progress)
                if plan.should_stop_after(progress.round, result):
                    last_version = progress.round  # clients have yet to evaluate it

        # Step 5: record the evaluation if all its clients have replied.
        _withhold_if_skewed(plan.grid, evaluation)
        evaluation.aggregate_if_complete(strategy, result)

    queues.close()
    log(INFO, "")
    log(INFO, "Training finished in %.2f s", time.monotonic() - begin)
    return result
