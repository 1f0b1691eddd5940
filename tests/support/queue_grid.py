"""A deployment with a virtual clock, in which each node works through its own queue.

As with a SuperLink, a message expires while it is queued, and a reply is refused if its
upload would begin after that time. Client 0 has the link under test.
"""

import math
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from threading import get_ident

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod, ContextHome
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.flower.coalescing import is_coalesced, separate
from fl_lowrank.flower.internals import HTTP_GRID_MODULE, Mod, NodeInfo, Run
from fl_lowrank.strategies.incoming.matching import read_refusal_reason
from fl_lowrank.tools.testing.transport import (
    acting_as_client,
    become_server,
    from_bytes,
    set_metadata,
    to_bytes,
)
from fl_lowrank.wire.requests import REQUEST_KEY, Request
from tests.support.clock import NEARLY_STOPPED, Clock
from tests.support.small_runs import partition_of, record_of

#: The smallest model whose messages the size floor leaves alone.
SHAPE = 250, 400
INITIAL = 0.05 * np.random.default_rng(0).standard_normal(SHAPE, "f4")
TIMEOUT = 10.0
#: In bytes per second. An ordinary round then takes 3 s, and the first one 26 s.
SLOW = 3000.0
#: Seconds in which a ClientApp starts.
START_SECONDS = 1.0
_FIRST_ID = 10


@cache
def draw_update(client: int, round_: int) -> np.ndarray:
    """Return a client's update, which has rank 1, and so needs few bytes."""
    rng = np.random.default_rng((client, round_))
    return 3e-3 * np.outer(*(rng.standard_normal(size, "f4") for size in SHAPE))


@dataclass
class Link:
    """How client 0 behaves; the other clients are fast and reliable.

    Attributes
    ----------
    stalls : mapping
        The seconds for which the training of some rounds lasts.
    lost : set of int
        The rounds whose first message the node takes, but never passes to its app.
    """

    speed: float = SLOW
    stalls: Mapping[int, float] = field(default_factory=dict)
    lost: set[int] = field(default_factory=set)
    keeps_state: bool = True


@dataclass
class Job:
    """A message with a model to client 0, and what has become of it."""

    round: int
    purpose: str
    request: Request
    broadcast: Broadcast | None
    ttl: float
    refusal: str | None = None
    reply_bytes: int = 0

    @property
    def is_first(self) -> bool:
        return self.broadcast is None or self.broadcast.describes_layout


class QueueNetwork:
    """Replaces the methods of ``HttpGrid`` that make HTTP requests.

    Attributes
    ----------
    jobs : list of Job
        In the order in which they were sent.
    trained : list of int
        The rounds in which the app of client 0 has trained.
    started : dict
        The start time of each connected node, by node ID.
    on_poll : callable
        Called before each pull.
    """

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        link: Link,
        num_nodes: int,
        mods: Sequence[Mod] | None,
    ) -> None:
        self.link = link
        self.clock = Clock(monkeypatch, NEARLY_STOPPED)
        sleeps, real_sleep = {get_ident(): self.clock.advance}, time.sleep
        # A thread that another test has left behind must not advance the clock.
        monkeypatch.setattr(
            time, "sleep", lambda seconds: sleeps.get(get_ident(), real_sleep)(seconds)
        )
        monkeypatch.setattr(sys, "argv", ["flwr-serverapp"])
        become_server(1)
        self._run, self.node = Run.create_empty(1), None
        self._app = self._create_app(mods or [CompressionMod(memory=ContextHome())])
        self.node_ids = [_FIRST_ID + i for i in range(num_nodes)]
        self._contexts = {
            node: Context(1, node, {"partition-id": i}, RecordDict(), {})
            for i, node in enumerate(self.node_ids)
        }
        self.started = dict.fromkeys(self.node_ids, "at first")
        self.jobs: list[Job] = []
        self.trained: list[int] = []
        self.on_poll: Callable[[], None] = lambda: None
        self._queues = {node: deque() for node in self.node_ids}
        self._idle_at = dict.fromkeys(self.node_ids, 0.0)
        self._replies: dict[str, tuple[float, bytes]] = {}  # with their arrival times
        self._num_messages = 0

    def _create_app(self, mods: Sequence[Mod]) -> ClientApp:
        app = ClientApp(mods=list(mods))

        @app.train()
        def train(message: Message, context: Context) -> Message:
            client = partition_of(context)
            round_ = message.content["config"]["server-round"]
            if client == 0:
                self.trained.append(round_)
                self.clock.advance(self.link.stalls.get(round_, 0.0))
            w = message.content["arrays"]["w"].numpy() + draw_update(client, round_)
            metrics = MetricRecord({"num-examples": 1, "slow": float(client == 0)})
            content = RecordDict({"arrays": record_of(w=w), "metrics": metrics})
            return Message(content, reply_to=message)

        @app.evaluate()
        def evaluate(message: Message, context: Context) -> Message:
            metrics = MetricRecord({"num-examples": 1, "loss": 0.0})
            return Message(RecordDict({"metrics": metrics}), reply_to=message)

        return app

    def end_run(self) -> None:
        """Drop all messages, as the SuperLink does when a ServerApp ends."""
        self._replies.clear()
        for queue in self._queues.values():
            queue.clear()

    def get_nodes(self) -> list[NodeInfo]:
        pairs = self.started.items()
        return [NodeInfo(node_id=node, last_activated_at=at) for node, at in pairs]

    def get_node_ids(self) -> list[int]:
        return list(self.started)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        ids = []
        for message in messages:
            self._num_messages += 1
            ids.append(str(self._num_messages))
            set_metadata(message, message_id=ids[-1])
            data, node = to_bytes(message), message.metadata.dst_node_id
            job = _describe_job(data) if node == _FIRST_ID else None
            if job is not None:
                self.jobs.append(job)
            self._queues[node].append((time.time(), data, job))
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        self.on_poll()
        now = time.time()
        for node in self.started:
            queue = self._queues[node]
            while queue and self._idle_at[node] <= now:
                self._serve(node, *queue.popleft())
        arrived = [i for i in message_ids if self._replies.get(i, [math.inf])[0] <= now]
        return [from_bytes(self._replies.pop(id_)[1]) for id_ in arrived]

    def _serve(self, node: int, pushed: float, data: bytes, job: Job | None) -> None:
        """Let a node handle a message, at the time at which it would do so."""
        message, begin = from_bytes(data), max(pushed, self._idle_at[node])
        expiry = message.metadata.created_at + message.metadata.ttl
        if expiry <= begin:
            return
        if job is not None and job.round in self.link.lost:
            self.link.lost.remove(job.round)
            return
        speed = self.link.speed if node == _FIRST_ID else math.inf
        if node == _FIRST_ID and not self.link.keeps_state:
            self._contexts[node].state = RecordDict()
        now = time.time()
        self.clock.advance(begin + len(data) / speed + START_SECONDS - now)
        with acting_as_client(1, node):
            reply = to_bytes(self._app(message, self._contexts[node]))
        end = time.time()
        self.clock.advance(now - end)
        if job is not None:
            job.refusal = read_refusal_reason(_read_message(reply))
        if end < expiry:
            end += len(reply) / speed
            self._replies[message.metadata.message_id] = end, reply
            if job is not None:
                job.reply_bytes = len(reply)
        self._idle_at[node] = end

    def close(self) -> None:
        """There is no connection to close."""


def _read_message(data: bytes) -> Message:
    message = from_bytes(data)
    if message.has_content() and is_coalesced(message.content):
        message.content = separate(message.content)
    return message


def _describe_job(data: bytes) -> Job | None:
    message = _read_message(data)
    if "arrays" not in message.content or REQUEST_KEY not in message.content["config"]:
        return None
    config, packed = message.content["config"], message.content["arrays"]
    return Job(
        config["server-round"],
        message.metadata.message_type,
        Request.unpack(config[REQUEST_KEY]),
        Broadcast.unpack(packed[REQUEST_KEY].data) if REQUEST_KEY in packed else None,
        message.metadata.ttl,
    )


def create_queue_grid(
    monkeypatch: pytest.MonkeyPatch,
    link: Link,
    num_nodes: int = 2,
    mods: Sequence[Mod] | None = None,
) -> QueueNetwork:
    """Return Flower's ``HttpGrid`` on a `QueueNetwork`, in a deployed process."""
    http_grid = pytest.importorskip(HTTP_GRID_MODULE).HttpGrid
    grid_class = type("QueueGrid", (QueueNetwork, http_grid), {})
    return grid_class(monkeypatch, link, num_nodes, mods)
