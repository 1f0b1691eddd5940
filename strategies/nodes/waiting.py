"""Sends messages and waits for their replies, but not for those that will not come.

Flower up to 1.42 answers in place of a node that has gone. From 1.43 on it does not,
and its own loop would wait until the timeout. So it would for a reply that was lost on
its way, whose node lives on.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping
from functools import partial
from logging import INFO
from typing import TYPE_CHECKING, Any

from flwr.app import Error, Message, RecordDict
from flwr.serverapp import Grid

from fl_lowrank.flower.internals import (
    ErrorCode,
    activation_times,
    is_http_grid_method,
    is_undelivered,
    log,
)

from .lost_replies import LostReplies

if TYPE_CHECKING:
    from fl_lowrank.flower.internals import NodeInfo, Run

#: Seconds between two looks for replies. They cross no slow line: the server asks its
#: own SuperLink.
_POLL_SECONDS = 0.5
#: Seconds that a reply may still be on its way after its node is no longer listed, or
#: has answered a later message.
_LAST_SECONDS = 10.0
#: Most seconds for which the end of a training waits until nodes have their messages.
_DELIVERY_SECONDS = 180.0


def send_and_receive(
    grid: Grid, messages: Iterable[Message], *, timeout: float | None = None
) -> Iterable[Message]:
    """Send messages and wait for their replies, as ``grid.send_and_receive`` does.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    messages : iterable of Message
        The requests.
    timeout : float, optional
        Seconds to wait; by default until every node has answered or gone.

    Returns
    -------
    iterable of Message
        Replies, and errors in place of those that will not come.
    """
    under_way = UnderWay(grid)
    under_way.send(messages)
    return under_way.receive(timeout)


def tells_of_nobody(grid: Grid) -> bool:
    """Whether a grid may say nothing of nodes that have gone: that of deployments."""
    while isinstance(grid, ForwardingGrid):
        grid = grid._grid
    is_http = is_http_grid_method(grid, "send_and_receive")
    return is_http and hasattr(grid, "get_nodes")  # added in Flower 1.38


def await_delivery(grid: Grid, messages: Iterable[Message]) -> None:
    """Wait until deployed nodes have received messages whose replies nobody needs.

    A SuperNode whose run ends while it receives a message keeps the reply to it. From
    then on it sends each reply only when its next message comes, in all later runs.
    """
    if not tells_of_nobody(grid):
        return
    nodes = {m.metadata.message_id: m.metadata.dst_node_id for m in messages}
    if nodes:
        log(INFO, "Waiting until %s nodes have their last messages", len(nodes))
    deadline = time.monotonic() + _DELIVERY_SECONDS
    while time.monotonic() < deadline:
        listed = {node.node_id for node in grid.get_nodes()}
        nodes = {
            i: n for i, n in nodes.items() if n in listed and is_undelivered(grid, i)
        }
        if not nodes:
            return
        time.sleep(_POLL_SECONDS)


class UnderWay:
    """Messages without a reply so far.

    Only the loop of Flower's deployments is replaced. Other grids keep their own, and
    get the messages when somebody waits for the replies.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    """

    def __init__(self, grid: Grid) -> None:
        self._grid = grid
        self._attendance = Attendance(grid) if tells_of_nobody(grid) else None
        self._later: Iterable[Message] = ()
        self._waiting: dict[str, Message] = {}
        self._refused: list[Message] = []
        self._num_tasks = 0

    def send(self, messages: Iterable[Message]) -> None:
        """Send messages; a SuperNode takes up one after the other."""
        if self._attendance is None:
            self._later = messages
            return
        self._num_tasks += 1
        messages = list(messages)
        pairs = zip(self._grid.push_messages(messages), messages, strict=False)
        for id_, message in pairs:
            if id_:
                self._waiting[id_] = message
            else:  # its node has just left
                self._refused.append(gone(message))

    def receive(self, timeout: float | None = None) -> Iterable[Message]:
        """Wait for the replies to all that was sent, and forget what has none then.

        Each call of `send` since the last time has given clients one more task, and
        adds a ``timeout``.
        """
        if self._attendance is None:
            return self._grid.send_and_receive(self._later, timeout=timeout)
        replies, waiting = self._refused, self._waiting
        self._refused, self._waiting = [], {}
        seconds = math.inf if timeout is None else self._num_tasks * timeout
        deadline, self._num_tasks = time.monotonic() + seconds, 0
        while waiting and time.monotonic() < deadline:
            replies += poll_replies(self._grid, waiting, self._attendance)
            if waiting:
                time.sleep(_POLL_SECONDS)
        return replies


def poll_replies(
    grid: Grid, waiting: dict[str, Message], attendance: Attendance | None
) -> list[Message]:
    """Pull replies once, and remove their requests from ``waiting``.

    A request gets an error reply if its time-to-live has ended, or if ``attendance``
    finds that its node will not answer. From Flower 1.43 on, the SuperLink deletes
    expired requests without an error reply.
    """
    # Checked before the pull, which then still finds replies that arrived in time.
    absent = [] if attendance is None else attendance.absent(waiting)
    now = getattr(grid, "unix_time", time.time)()  # test grids have their own clock
    replies = list(grid.pull_messages(list(waiting)))
    for reply in replies:
        waiting.pop(reply.metadata.reply_to_message_id, None)
    errors = {i: _timed_out(m) for i, m in waiting.items() if _expiry(m) <= now}
    errors |= {id_: gone(waiting[id_]) for id_ in absent if id_ in waiting}
    for id_ in errors:
        del waiting[id_]
    if errors and isinstance(grid, ForwardingGrid):
        grid.give_up(list(errors))
    return [*replies, *errors.values()]


def _expiry(request: Message) -> float:
    """Return the Unix time at which a request's time-to-live ends."""
    return request.metadata.created_at + request.metadata.ttl


def _timed_out(request: Message) -> Message:
    """Return the error reply for a request whose time-to-live has ended."""
    reason = "The node did not reply before the timeout."
    return Message(Error(ErrorCode.MESSAGE_UNAVAILABLE, reason), reply_to=request)


class Attendance:
    """Notices that nodes have gone, or have lost a reply, which have yet to answer."""

    def __init__(self, grid: Grid) -> None:
        self._grid = grid
        self._lost = LostReplies(grid, partial(_has_mod, grid))
        self._started: dict[str, str | None] = {}  # when each message's node was
        self._missing: dict[str, float] = {}  # since when it is away

    def absent(self, waiting: Mapping[str, Message]) -> list[str]:
        """Give the ids of messages that their nodes will not answer any more."""
        now = time.monotonic()
        listed = activation_times(self._grid)
        for id_ in self._lost.among(waiting, now):
            self._missing.setdefault(id_, now)
        for id_, message in waiting.items():
            started = listed.get(message.metadata.dst_node_id)
            # A node that was started anew knows of no request.
            if started is None or started != self._started.setdefault(id_, started):
                self._missing.setdefault(id_, now)
        for known in (self._started, self._missing):
            for id_ in known.keys() - waiting.keys():
                del known[id_]
        return [i for i, at in self._missing.items() if now - at >= _LAST_SECONDS]


def _has_mod(grid: Grid, node_id: int) -> bool:
    return isinstance(grid, ForwardingGrid) and grid.has_mod(node_id)


def gone(request: Message) -> Message:
    """Give the error that replaces a reply that will not come."""
    reason = "The node has left, was not heard of for a minute, or has lost its reply."
    return Message(Error(ErrorCode.NODE_UNAVAILABLE, reason), reply_to=request)


class ForwardingGrid(Grid):
    """Passes all calls on to a grid, but never waits for nodes that have gone.

    Subclasses override the methods that they change.
    """

    def __init__(self, grid: Grid) -> None:
        self._grid = grid

    def __getattr__(self, name: str) -> Any:
        """Give an attribute that only the wrapped grid has."""
        if name == "_grid" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._grid, name)

    def get_node_ids(self) -> Iterable[int]:
        """Pass on."""
        return self._grid.get_node_ids()

    def set_run(self, run: Run) -> None:
        """Pass on."""
        self._grid.set_run(run)

    @property
    def run(self) -> Run:
        """Pass on."""
        return self._grid.run

    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        """Pass on."""
        return self._grid.create_message(
            content, message_type, dst_node_id, group_id, ttl
        )

    def get_nodes(self) -> Iterable[NodeInfo]:
        """Pass on."""
        return self._grid.get_nodes()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Pass on."""
        return self._grid.push_messages(messages)

    def pull_messages(self, *args: Any, **kwargs: Any) -> Iterable[Message]:
        """Pass on; the arguments depend on Flower's version."""
        return self._grid.pull_messages(*args, **kwargs)

    def give_up(self, message_ids: Iterable[str]) -> None:
        """Pass on to grids of ours that nobody waits for these replies any more."""
        if isinstance(self._grid, ForwardingGrid):
            self._grid.give_up(message_ids)

    def has_mod(self, node_id: int) -> bool:
        """Return whether the node is known to run `CompressionMod`."""
        return _has_mod(self._grid, node_id)

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages and wait for replies, but not for nodes that have gone."""
        return send_and_receive(self._grid, messages, timeout=timeout)
