"""Writes the error replies for requests that will never be answered.

The SuperLink reports neither an expired request, nor a crashed ClientApp, nor a node
that has disconnected. Every loop therefore pushes and pulls through a `ReplyWatch`.
"""

import math
import time
from collections.abc import Collection, Iterable, Sequence
from threading import Lock

from flwr.app import DEFAULT_TTL, ConfigRecord, Error, Message, RecordDict
from flwr.serverapp import Grid

from fl_lowrank.flower.internals import ErrorCode, make_message
from fl_lowrank.wire.requests import REQUEST_KEY

from ..incoming.matching import find_expiry
from .grid_traits import GridWrapper, needs_liveness_polling, read_clock
from .liveness import LivenessMonitor, unavailable_reply
from .lost_replies import ProbeFactory

#: The shortest time between two checks of the nodes. Each check is an HTTP request, and
#: a loop may poll for one message at a time.
_CHECK_SECONDS = 0.25


class ReplyWatch:
    """Pushes requests and pulls their replies; several threads may share it.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    create_probes : callable, optional
        Replaces the probes of the Message API; see `LostReplyDetector`.
    checks_nodes : bool
        False if the grid has a watch of its own.
    """

    def __init__(
        self,
        grid: Grid,
        create_probes: ProbeFactory | None = None,
        *,
        checks_nodes: bool = True,
    ) -> None:
        self._grid = grid
        self._checks_nodes = checks_nodes
        self._liveness = None
        if checks_nodes and needs_liveness_polling(grid):
            self._liveness = LivenessMonitor(grid, create_probes)
        self._lock = Lock()
        self._waiting: dict[str, Message] = {}
        self._polled = set[str]()  # since the last check of the nodes
        self._unanswerable = set[str]()
        self._checked_at = -math.inf

    def list_waiting(self) -> list[str]:
        """Return the IDs of the requests that have no reply yet."""
        return list(self._waiting)

    def find_first_expiry(self) -> float:
        """Return the Unix time at which the first of those requests expires."""
        requests = list(self._waiting.values())
        return min((find_expiry(m.metadata) for m in requests), default=math.inf)

    def push(self, messages: Sequence[Message]) -> list[str]:
        """Send messages and return their IDs, like ``push_messages``."""
        ids = list(self._grid.push_messages(messages))
        taken = set(filter(None, ids))
        # A loop may never pull some of its replies.
        self.forget(self._list_expired(read_clock(self._grid) - DEFAULT_TTL))
        with self._lock:
            for message in messages:
                if message.metadata.message_id in taken:
                    self._waiting[message.metadata.message_id] = _strip(message)
        return ids

    def pull(self, message_ids: Sequence[str] | None) -> list[Message]:
        """Return the replies to some requests, and errors for those that get none.

        None stands for all requests.
        """
        polled = self.list_waiting() if message_ids is None else message_ids
        # Checked before the pull, which then still finds replies that arrived in time.
        absent = self._find_unanswerable(polled)
        now = read_clock(self._grid)
        given = () if message_ids is None else (message_ids,)
        replies = list(self._grid.pull_messages(*given))
        with self._lock:
            for reply in replies:
                self._waiting.pop(reply.metadata.reply_to_message_id, None)
            missing = {i: self._waiting[i] for i in polled if i in self._waiting}
        if self._checks_nodes and self._liveness is None:
            absent = list_disconnected(self._grid, missing.values())
        errors = {
            id_: _timed_out(request)
            for id_, request in missing.items()
            if find_expiry(request.metadata) <= now
        }
        errors |= {i: unavailable_reply(missing[i]) for i in missing if i in absent}
        self.forget(errors)
        if errors and isinstance(self._grid, GridWrapper):
            self._grid.give_up(list(errors))
        return [*replies, *errors.values()]

    def forget(self, message_ids: Collection[str]) -> None:
        """Stop watching some requests, which do not count as answered."""
        with self._lock:
            for id_ in message_ids:
                self._waiting.pop(id_, None)
            if self._liveness is not None and message_ids:
                self._liveness.forget(message_ids)

    def _list_expired(self, now: float) -> list[str]:
        with self._lock:
            return [
                i for i, m in self._waiting.items() if find_expiry(m.metadata) <= now
            ]

    def _find_unanswerable(self, polled: Iterable[str]) -> set[str]:
        if self._liveness is None:
            return set()
        with self._lock:
            self._polled.update(polled)
            if self._waiting and time.monotonic() - self._checked_at >= _CHECK_SECONDS:
                found = self._liveness.find_unanswerable(self._waiting, self._polled)
                self._unanswerable, self._polled = set(found), set()
                self._checked_at = time.monotonic()
            return self._unanswerable


def list_disconnected(grid: Grid, requests: Collection[Message]) -> set[str]:
    """Return the IDs of the requests whose nodes the grid no longer lists."""
    connected = set(grid.get_node_ids()) if requests else set()
    every = (request.metadata for request in requests)
    return {m.message_id for m in every if m.dst_node_id not in connected}


def _strip(request: Message) -> Message:
    """Return a request without its data, but with the keys that a probe needs."""
    records = request.content.config_records.values()
    keys = {key: b"" for x in records for key in x if key.startswith(REQUEST_KEY)}
    content = RecordDict({REQUEST_KEY: ConfigRecord(dict(keys))})
    return make_message(metadata=request.metadata, content=content)


def _timed_out(request: Message) -> Message:
    """Return the error reply for a request whose time-to-live has ended."""
    reason = "The node did not reply before the timeout."
    return Message(Error(ErrorCode.MESSAGE_UNAVAILABLE, reason), reply_to=request)
