"""A `LoopbackGrid` that calls clients in turn, and records each call."""

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from threading import current_thread, main_thread
from typing import Any, cast

from flwr.app import DEFAULT_TTL, Context, Error, Message, Metadata
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from fl_lowrank.flower.coalescing import find_tied_arrays
from fl_lowrank.flower.internals import ErrorCode
from fl_lowrank.flower.polling_loop import find_polling_loop
from fl_lowrank.flower.socket_bytes import estimate_socket_bytes
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.tools.testing.channel import Packet
from fl_lowrank.tools.testing.grid import synchronized
from fl_lowrank.tools.testing.records import Direction

from ..record import AppError, Call
from .client import Clients
from .model_watch import list_arrays
from .recorder import Recorder, read_reply

TOO_FEW_CLIENTS = (
    "the server waits for {} clients, but there are only {}; raise --clients"
)
#: Seconds for which a server may poll for more nodes. A pause counts as one second at
#: most, since the app may be loading its data.
_MAX_WAIT = 10.0
_LATE = "the client alone took longer than the app's timeout"


class PairedGrid(LoopbackGrid):
    """Runs clients in turn, with the timeouts of clients that work in parallel.

    A reply is late only if its own client has exceeded the timeout: that of
    `send_and_receive`, of Flower's ``Strategy.start``, or the request's time-to-live.
    ``options`` go to `LoopbackGrid`.
    """

    def __init__(
        self, clients: Clients, num_nodes: int, recorder: Recorder, **options: Any
    ) -> None:
        options.setdefault("clock", lambda: 0.0)  # no message expires in the queue
        super().__init__(cast(ClientApp, self._answer), num_nodes, **options)
        self._clients = clients
        self._recorder = recorder
        self._calls: dict[str, Call] = {}
        self._sent: dict[str, tuple[Metadata, float]] = {}  # with their timeouts
        self._refused_timeouts: dict[object, float] = {}
        self._queue = deque[tuple[Packet, Counter[int]]]()
        self._timeout: float | None = None  # of a running `send_and_receive`
        self._waited = 0.0
        self._last_poll = -math.inf
        self._charged = 0.0

    def get_node_ids(self) -> list[int]:
        """List the nodes in the order of ``Compressed``, so that samples are equal."""
        if current_thread() is main_thread():  # the legacy API polls in the background
            idle = time.monotonic() - time.thread_time()
            self._waited += min(idle - self._last_poll, 1.0)
            self._last_poll = idle
            if self._waited > _MAX_WAIT:
                raise AppError(TOO_FEW_CLIENTS.format("more", len(self.node_ids)))
        return sorted(super().get_node_ids(), key=self._index.__getitem__)

    def run_app(self, server_app: ServerApp) -> None:
        """Run a ServerApp, and deliver the messages whose replies it has not pulled."""
        super().run_app(server_app)
        self.pull_messages([])

    @synchronized
    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Send messages and return their replies; as in Flower, without late ones."""
        self._timeout = math.inf if timeout is None else timeout
        try:
            return super().send_and_receive(messages)
        finally:
            self._timeout = None

    def collect(
        self, wanted: Callable[[Metadata], bool], message_ids: Iterable[str]
    ) -> list[Message]:
        """Run the clients, and return their replies.

        If clients ran during the push, a server's deadline could pass before it pulls.
        """
        while self._queue:
            super()._deliver(*self._queue.popleft())
        self._mailbox += self._up.pop_arrivals(self.exchange)
        replies = super().collect(wanted, message_ids)
        if self._find_timeout() == math.inf:
            return replies  # only an error ends the wait for an expired request
        return [x for x in replies if not (x.has_error() and x.error.reason == _LATE)]

    def _find_timeout(self) -> float:
        """Return for how long the caller waits for replies."""
        if self._timeout is not None:
            return self._timeout
        loop = find_polling_loop()
        return math.inf if loop is None or loop.timeout is None else loop.timeout

    def _deliver(self, packet: Packet, attempts: Counter[int]) -> None:
        self._queue.append((packet, attempts))

    def _answer(self, message: Message, context: Context) -> Message:
        call = self._calls[message.metadata.message_id]
        self._recorder.on_status(f"round {call.round}, client {call.client}")
        reply = self._clients(call, message, context)
        self._recorder.on_status(f"round {call.round}, server")
        _, timeout = self._sent[message.metadata.message_id]
        if call.duration > timeout:
            return Message(
                Error(ErrorCode.MESSAGE_UNAVAILABLE, _LATE), reply_to=message
            )
        return reply

    def _record(self, direction: Direction, node_id: int, message: Message) -> bytes:
        data = super()._record(direction, node_id, message)
        record = self._recorder.record
        self._waited = 0.0
        if direction == "down":
            call = self._recorder.add_call(message, self._index[node_id], self.exchange)
            call.bytes_down, call.overhead = self._measure(message, len(data), "down")
            self._calls[message.metadata.message_id] = call
            self._recorder.add_request_arrays(message, call)
            timeout = min(self._find_timeout(), message.metadata.ttl)
            timeout = self._refused_timeouts.pop(call.key, timeout)
            self._sent[message.metadata.message_id] = message.metadata, timeout
        else:
            call = self._calls.pop(message.metadata.reply_to_message_id)
            call.bytes_up, overhead = self._measure(message, len(data), "up")
            call.overhead += overhead
            call.array_bytes = sum(map(len, list_arrays(message)))
            call.array_bytes -= _count_duplicates(message)
            call.seconds = record.seconds["mod"] - self._charged
            self._charged = record.seconds["mod"]
            self._recorder.add_reply_arrays(message, call)
            if call.kind != "registration":
                read_reply(message, call)
            request, timeout = self._sent.pop(message.metadata.reply_to_message_id)
            if call.is_refused:
                # The server gives a second attempt only the time that is left, which
                # the turns of the other clients may have used up.
                request.ttl += DEFAULT_TTL
                self._refused_timeouts[call.key] = timeout
        return data

    def _measure(
        self, message: Message, num_serialized: int, direction: Direction
    ) -> tuple[int, int]:
        """Return the bytes of a message, and those that a deployment would add."""
        content = message.content if message.has_content() else None
        is_compressed = self._recorder.is_compressed
        with self._recorder.charge("app"):  # measuring is no cost of compression
            size = num_serialized - _count_duplicates(message)
            network = estimate_socket_bytes(
                content, direction, coalesced=is_compressed, is_plain=not is_compressed
            )
        return size, sum(network) - size


def _count_duplicates(message: Message) -> int:
    """Return the bytes of equal arrays, which Flower's runtime sends only once."""
    records = message.content.array_records.values() if message.has_content() else ()
    return sum(len(r[name].data) for r in records for name in find_tied_arrays(r))
