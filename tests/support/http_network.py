"""A loopback network with a virtual clock, in place of HTTP in Flower's ``HttpGrid``.

The fixture ``deployed`` combines the two classes.
"""

import math
import sys
import time
from collections.abc import Iterable, Mapping
from types import SimpleNamespace

import pytest
from flwr.app import ConfigRecord, Message, RecordDict

from fl_lowrank.flower.internals import HTTP_GRID_MODULE, NodeInfo, Run
from fl_lowrank.flower.private_names import LOOP_MODULE
from fl_lowrank.strategies.nodes import (
    liveness,
    registration,
    registry,
    reply_watch,
    waiting,
)
from fl_lowrank.strategies.running import asynchronous
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.tools.testing.transport import set_metadata
from tests.support.clock import NEARLY_STOPPED, Clock
from tests.support.small_runs import LR, initial_arrays, quadratic_app

NUM_NODES = 3


class Network:
    """Replaces the methods of ``HttpGrid`` that make HTTP requests.

    No error reply reports an expired request or a node that has left; such a node is
    only missing from the list of nodes.

    Parameters
    ----------
    answers : mapping
        The time at which each node replies, in seconds; immediately by default.
    away : mapping
        The interval during which each node is missing from the list of nodes.

    Attributes
    ----------
    receives : dict
        The time at which each node ID receives new messages; immediately by default.
    """

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        answers: Mapping[int, float] | None = None,
        away: Mapping[int, tuple[float, float]] | None = None,
    ) -> None:
        self.now = 0.0
        Clock(monkeypatch, NEARLY_STOPPED)  # messages expire only as ``now`` advances
        self.network = LoopbackGrid(quadratic_app(), NUM_NODES)
        ids = self.network.node_ids
        self.answers = {ids[i]: at for i, at in (answers or {}).items()}
        self._away = {ids[i]: times for i, times in (away or {}).items()}
        self._arrived: list[Message] = []
        self.receives: dict[int, float] = {}
        self._received_at: dict[str, float] = {}  # by message ID
        self._run, self.node = Run.create_empty(1), None
        self._client = SimpleNamespace(PullObject=self._pull_object)
        clock = SimpleNamespace(
            time=lambda: self.now, monotonic=lambda: self.now, sleep=self._sleep
        )
        monkeypatch.setattr(waiting, "time", clock)
        monkeypatch.setattr(liveness, "time", clock)
        monkeypatch.setattr(reply_watch, "time", clock)
        # Flower stamps messages without ``now``.
        of_messages = SimpleNamespace(**vars(clock) | {"time": time.time})
        monkeypatch.setattr(registry, "time", of_messages)
        monkeypatch.setattr(registration, "time", of_messages)
        monkeypatch.setattr(asynchronous, "time", of_messages)
        monkeypatch.setattr(sys.modules[HTTP_GRID_MODULE], "time", clock)
        monkeypatch.setattr(f"{LOOP_MODULE}.monotonic", clock.monotonic)
        monkeypatch.setattr(f"{LOOP_MODULE}.sleep", clock.sleep)

    def _sleep(self, seconds: float) -> None:
        assert self.now < 1e5, "this lasts for ever"
        self.now += seconds

    def unix_time(self) -> float:
        return time.time() + self.now

    def get_nodes(self) -> list[NodeInfo]:
        nodes = []
        for node in self.network.get_node_ids():
            left, back = self._away.get(node, (math.inf, math.inf))
            if not left <= self.now < back:
                start = "again" if self.now >= back else "at first"
                nodes.append(NodeInfo(node_id=node, last_activated_at=start))
        return nodes

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        messages = list(messages)
        for message in messages:
            set_metadata(message, created_at=message.metadata.created_at + self.now)
        ids = self.network.push_messages(messages)
        self._received_at |= {
            m.metadata.message_id: self.receives.get(m.metadata.dst_node_id, 0.0)
            for m in messages
        }
        return ids

    def _pull_object(self, request) -> SimpleNamespace:
        received = self._received_at[request.object_id]
        return SimpleNamespace(object_found=self.now < received)

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        ids = set(message_ids)
        self._arrived += self.network.pull_messages(ids)
        found = [
            reply
            for reply in self._arrived
            if reply.metadata.reply_to_message_id in ids
            and self.answers.get(reply.metadata.src_node_id, 0.0) <= self.now
        ]
        self._arrived = [reply for reply in self._arrived if reply not in found]
        return found

    def close(self) -> None:
        """There is no connection to close."""

    def requests(self, kind: str = "evaluate") -> list[Message]:
        config = ConfigRecord({"lr": LR})
        content = {"arrays": initial_arrays(), "config": config}
        nodes = self.network.node_ids
        return [Message(RecordDict(dict(content)), n, kind) for n in nodes]
