"""`TimedGrid`: a simulated federation in which training and transfers take time.

A virtual clock makes it possible to test stragglers and slow links before deploying.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from flwr.app import Message, MessageType
from flwr.clientapp import ClientApp

from .grid import LoopbackGrid, synchronized
from .loop_clock import PulledClock
from .records import Direction
from .transport import set_metadata

#: Tolerance in seconds for rounding errors in Unix times.
_ROUNDING = 1e-3
#: One value for all clients, one per client, or a function of the partition ID.
type PerClient = float | Sequence[float] | Callable[[int], float]


class TimedGrid(LoopbackGrid):
    """A `LoopbackGrid` with a virtual clock, which advances while the server waits.

    Each client handles one message at a time. Local training runs in this process as
    soon as it is requested, and the reply is held back until the clock reaches its
    arrival time. A virtual hour thus takes only as long as its computation. Messages
    other than training requests take only their transfer time.

    Parameters
    ----------
    client_app, num_nodes, **options
        See `LoopbackGrid`.
    seconds : float, sequence or callable
        Duration of local training: one value for all clients, one value per client, or
        a function of the partition ID.
    up, down : float, sequence or callable
        Uplink and downlink bandwidth in Mbit/s, in the same forms.

    Attributes
    ----------
    transfers : list of tuple
        Arrival time (possibly in the future), direction and bytes of each message.

    Raises
    ------
    ValueError
        If a bandwidth is not positive.
    """

    def __init__(
        self,
        client_app: ClientApp,
        num_nodes: int,
        *,
        seconds: PerClient = 0.0,
        up: PerClient = math.inf,
        down: PerClient = math.inf,
        **options: Any,
    ) -> None:
        self.transfers: list[tuple[float, Direction, int]] = []
        self._begin = time.time()
        options["clock"] = lambda: self._begin + self.now
        super().__init__(client_app, num_nodes, **options)
        self.loop_clock = PulledClock()
        self._seconds = _per_client(seconds, num_nodes)
        self._mbits = {
            "up": _per_client(up, num_nodes),
            "down": _per_client(down, num_nodes),
        }
        if wrong := [v for own in self._mbits.values() for v in own if not v > 0.0]:
            raise ValueError(
                f"TimedGrid: expected up and down above 0 Mbit/s, found {wrong[0]}"
            )
        self._sizes: dict[tuple[str, Direction], int] = {}  # by request
        self._begins: dict[str, float] = {}  # start of each reply's upload
        self._ends: dict[str, float] = {}  # end of each reply's upload
        self._without_model: set[str] = set()  # requests without a model
        self._idle_at = [0.0] * num_nodes  # when each client becomes idle

    @property
    def now(self) -> float:
        """Elapsed virtual seconds."""
        return self.loop_clock.now

    @now.setter
    def now(self, seconds: float) -> None:
        """Move the virtual clock."""
        self.loop_clock.now = seconds

    @synchronized
    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send requests, and schedule the arrival of their replies."""
        messages = list(messages)
        for message in messages:
            set_metadata(message, created_at=self._clock())
        ids = super().push_messages(messages)
        for request, message in zip(ids, messages, strict=True):
            if not request:  # the node is gone
                continue
            node = self.node_ids.index(message.metadata.dst_node_id)
            arrives = self.now + self._transfer_seconds(request, node, "down")
            begin = max(arrives, self._idle_at[node])
            self._idle_at[node] = begin + self._seconds[node] * _is_training(message)
            self._begins[request] = self._idle_at[node]
            self._ends[request] = self._idle_at[node] + self._transfer_seconds(
                request, node, "up"
            )
            if not message.content.array_records:
                self._without_model.add(request)
            arrivals: dict[Direction, float] = {
                "down": arrives,
                "up": self._ends[request],
            }
            for direction, at in arrivals.items():
                if (request, direction) in self._sizes:
                    self.transfers.append(
                        (at, direction, self._sizes.pop((request, direction)))
                    )
        return ids

    @synchronized
    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> list[Message]:
        """Wait for the next reply, and for all uploads that have begun by then.

        This imitates Flower's method, which finds the replies whose upload has begun
        and returns when all are complete. One slow link thus delays other replies.
        """
        given = reply_to_message_ids if message_ids is None else message_ids
        requests = list(self._unanswered if given is None else given)
        coming = {p.request.message_id for p in self._mailbox}.intersection(requests)
        if coming and not self._list_failed(requests):
            found = max(self.now, min(self._begins[r] for r in coming))
            expiry = min(self._arrival_and_expiry(r)[1] for r in requests)
            if found < min(expiry, self.loop_clock.find_deadline()):
                begun = [r for r in coming if self._begins[r] <= found]
                self.now = max(found, *(self._ends[r] for r in begun))
        return self.pull_whole(requests)

    @synchronized
    def pull_whole(self, message_ids: Iterable[str] | None = None) -> list[Message]:
        """Return the complete replies; if there are none, wait for the next one.

        The strategies of fl-lowrank receive replies this way, also in deployments. A
        lost reply to a request without a model is not awaited, because such requests
        register new clients while other clients train.
        """
        requests = list(self._unanswered if message_ids is None else message_ids)
        if self._without_model.issuperset(requests):
            to_come = any(self._ends[request] > self.now for request in requests)
            next_end = min(
                (t for t in self._ends.values() if t > self.now), default=0.0
            )
            return self._wait(requests, next_end if to_come else self.now)
        return self._wait(requests)

    @synchronized
    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Send messages, and wait for all replies or until the timeout."""
        waiting = list(filter(None, self.push_messages(messages)))
        until = self.now + (math.inf if timeout is None else timeout)
        until = min(until, self.loop_clock.find_deadline())
        replies: list[Message] = []
        while waiting:
            replies += self._wait(waiting, until)
            waiting = [request for request in waiting if request in self._unanswered]
            if self.now >= until:
                break
        return replies

    def _wait(
        self, requests: Collection[str], until: float = math.inf
    ) -> list[Message]:
        """Advance the clock until a reply arrives, or a request fails.

        The clock stands still for one more call after a failure, in which the caller
        can notice it. If Flower's loop is polling, the wait ends with its timeout.
        """
        until = min(until, self.loop_clock.find_deadline())
        while True:
            failed = self._list_failed(requests)
            due = [r for r in requests if self._arrival_and_expiry(r)[0] <= self.now]
            replies = super().pull_messages(due)
            for request in failed:
                self._unanswered.pop(request, None)
            if replies or failed:
                return replies
            times = [
                t for r in requests for t in self._arrival_and_expiry(r) if t > self.now
            ]
            later = min([*times, until])
            if later == math.inf:
                return []
            self.now = max(self.now, later)
            if later == until or self._list_failed(requests):
                return []

    def _list_failed(self, requests: Iterable[str]) -> list[str]:
        """Return the requests that have expired, or whose nodes have disconnected."""
        away = self.offline | self.gone
        return [
            request
            for request in requests
            if request in self._unanswered
            and (
                self._arrival_and_expiry(request)[1] <= self.now
                or self._unanswered[request].dst_node_id in away
            )
        ]

    def _arrival_and_expiry(self, request: str) -> tuple[float, float]:
        """Return when a request's reply arrives, and when the request expires."""
        metadata = self._unanswered.get(request)
        if metadata is None:
            return math.inf, math.inf
        end = metadata.created_at + metadata.ttl - self._begin
        return self._ends.get(request, math.inf), end + _ROUNDING

    def _transfer_seconds(self, request: str, node: int, direction: Direction) -> float:
        """Return the transfer time of a message, in seconds."""
        return (
            8e-6
            * self._sizes.get((request, direction), 0)
            / self._mbits[direction][node]
        )

    def _record(self, direction: Direction, node_id: int, message: Message) -> bytes:
        """Record the size of a message under the ID of its request."""
        data = super()._record(direction, node_id, message)
        metadata = message.metadata
        request = metadata.reply_to_message_id or metadata.message_id
        self._sizes[request, direction] = len(data)
        return data


def _is_training(message: Message) -> bool:
    """Return whether a message holds a model to train, and is not a registration."""
    is_train = message.metadata.message_type.startswith(MessageType.TRAIN)
    return is_train and bool(message.content.array_records)


def _per_client(value: PerClient, num_nodes: int) -> list[float]:
    """Expand a setting to one value per client."""
    if callable(value):
        return [float(value(i)) for i in range(num_nodes)]
    if isinstance(value, Sequence):
        if len(value) != num_nodes:
            raise ValueError(
                f"TimedGrid: expected a number for each of {num_nodes} clients, found "
                f"{len(value)}"
            )
        return list(map(float, value))
    return [float(value)] * num_nodes
