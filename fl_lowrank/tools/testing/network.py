"""The simulated network of a `LoopbackGrid`, which carries requests and replies."""

import copy
import random
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from flwr.app import Context, Message, Metadata, RecordDict
from flwr.clientapp import ClientApp

from ...flower.coalescing import read_metrics, unique_array_data
from ...flower.internals import SUPERLINK_NODE_ID
from .channel import Channel, Packet, is_expired
from .faults import Faults
from .node import call_client
from .records import Direction, Event, EventKind, MessageRecord, TrafficLog
from .transport import (
    corrupt_message,
    from_bytes,
    set_metadata,
    to_bytes,
)


class Network(TrafficLog):
    """Carries messages between one server and its nodes, and injects faults."""

    def __init__(
        self,
        client_app: ClientApp,
        contexts: dict[int, Context],
        faults: Faults,
        rng: random.Random,
        clock: Callable[[], float],
        raise_errors: bool,
        new_process: bool,
    ) -> None:
        super().__init__()
        self.client_app = client_app
        self.contexts = contexts
        self.faults = faults
        self.offline: set[int] = set()
        self.gone: set[int] = set()
        self.exchange = 0
        self.on_request: Callable[[Message], None] | None = None
        self.on_reply: Callable[[Message], None] | None = None
        self._index = {node_id: i for i, node_id in enumerate(contexts)}
        self._rng = rng
        self._clock = clock
        self._raise_errors = raise_errors
        self._new_process = new_process
        self._down = Channel(
            lost=EventKind.REQUEST_LOST,
            duplicated=EventKind.REQUEST_DUPLICATED,
            delayed=EventKind.REQUEST_DELAYED,
        )
        self._up = Channel(
            lost=EventKind.REPLY_LOST,
            duplicated=EventKind.REPLY_DUPLICATED,
            delayed=EventKind.REPLY_DELAYED,
        )
        self._mailbox: list[Packet] = []
        self._unanswered: dict[str, Metadata] = {}

    def unix_time(self) -> float:
        """Return the time by which messages expire in this network."""
        return self._clock()

    def dispatch(self, requests: Sequence[Message]) -> list[str]:
        """Start an exchange: send requests, and handle those that arrive."""
        self.exchange += 1
        attempts: Counter[int] = Counter()
        message_ids = [self._send(request, attempts) for request in requests]
        arrivals = self._down.pop_arrivals(self.exchange)
        self.faults.shuffle(self.exchange, "down", arrivals)
        attempts.clear()
        for packet in arrivals:
            self._deliver(packet, attempts)
        self._mailbox += self._up.pop_arrivals(self.exchange)
        return message_ids

    def collect(
        self, wanted: Callable[[Metadata], bool], message_ids: Iterable[str]
    ) -> list[Message]:
        """Return the replies that have arrived to the requests selected by ``wanted``.

        As in Flower, no error reports a request that will never be answered. Those of
        ``message_ids`` that have expired are forgotten.
        """
        now = self._clock()
        replies = []
        mailbox, self._mailbox = self._mailbox, []
        for packet in mailbox:
            if not wanted(packet.request):
                self._mailbox.append(packet)
            elif is_expired(packet.request, now):
                self._log_event(packet, EventKind.REPLY_EXPIRED)
            else:
                self._log_event(packet, EventKind.REPLY_DELIVERED)
                self._unanswered.pop(packet.request.message_id, None)
                replies.append(from_bytes(packet.data))
        for id_ in message_ids:
            if id_ in self._unanswered and is_expired(self._unanswered[id_], now):
                del self._unanswered[id_]
        self.faults.shuffle(self.exchange, "up", replies)
        if self.on_reply is not None:
            for reply in replies:
                self.on_reply(reply)
        return replies

    def _send(self, message: Message, attempts: Counter[int]) -> str:
        """Send one request; as in Flower, it gets an ID even if its node has left."""
        metadata = message.metadata
        node = self._index.get(metadata.dst_node_id)
        if node is None or metadata.ttl <= 0 or metadata.reply_to_message_id:
            raise ValueError(
                "LoopbackGrid: expected a request with a positive ttl to one of its "
                f"nodes, {list(self.contexts)}; found {metadata}"
            )
        # Several grids of one process share the identity that new messages take.
        run_id = self.contexts[metadata.dst_node_id].run_id
        set_metadata(message, run_id=run_id, src_node_id=SUPERLINK_NODE_ID)
        message_id = self._new_message_id()
        set_metadata(message, message_id=message_id)
        data = self._record("down", metadata.dst_node_id, message)
        packet = Packet(copy.copy(metadata), node, data)
        self._unanswered[message_id] = packet.request
        fault = self.faults.at(self.exchange, node, attempts[node])
        attempts[node] += 1
        if fault.offline or metadata.dst_node_id in self.offline | self.gone:
            self._log_event(packet, EventKind.UNREACHABLE)
        else:
            note = partial(self._log_event, packet)
            if fault.damage_request:
                packet = self._corrupt(packet, note, EventKind.REQUEST_DAMAGED)
            self._down.send(self.exchange, packet, fault.request, note)
        return message_id

    def _deliver(self, packet: Packet, attempts: Counter[int]) -> None:
        """Let a node handle a request that has arrived, and send its reply."""
        fault = self.faults.at(self.exchange, packet.node, attempts[packet.node])
        attempts[packet.node] += 1
        note = partial(self._log_event, packet)
        node_id = packet.request.dst_node_id
        if is_expired(packet.request, self._clock()):
            note(EventKind.REQUEST_EXPIRED)
            return
        if fault.offline or node_id in self.offline | self.gone:
            note(EventKind.UNREACHABLE)
            return
        note(EventKind.REQUEST_DELIVERED)
        request = from_bytes(packet.data)
        if self.on_request is not None:
            self.on_request(request)
        reply = call_client(
            self.client_app,
            self.contexts,
            request,
            fault,
            note,
            new_process=self._new_process,
            raise_errors=self._raise_errors and not packet.damaged,
        )
        if reply is None:
            return
        set_metadata(reply, message_id=self._new_message_id())
        data = self._record("up", node_id, reply)
        answer = Packet(packet.request, packet.node, data)
        if fault.damage_reply:
            answer = self._corrupt(answer, note, EventKind.REPLY_DAMAGED)
        self._up.send(self.exchange, answer, fault.reply, note)

    def _corrupt(
        self, packet: Packet, note: Callable[[EventKind], None], kind: EventKind
    ) -> Packet:
        """Corrupt one byte of a message's arrays, if it has any."""
        rng = random.Random(f"{packet.request.message_id}/{kind}")
        data = corrupt_message(packet.data, rng)
        if data == packet.data:
            return packet
        note(kind)
        return replace(packet, data=data, damaged=True)

    def _record(self, direction: Direction, node_id: int, message: Message) -> bytes:
        """Serialize a message and log its size."""
        data = to_bytes(message)
        content = message.content if message.has_content() else RecordDict()
        records = content.array_records
        self.messages.append(
            MessageRecord(
                self.exchange,
                direction,
                node_id,
                message.metadata.message_id,
                message.metadata.message_type,
                sum(len(x) for r in records.values() for x in unique_array_data(r)),
                len(data),
                {
                    name: value
                    for record in read_metrics(content)
                    for name, value in record.items()
                    if not isinstance(value, list)
                },
            )
        )
        return data

    def _log_event(self, packet: Packet, kind: EventKind) -> None:
        """Log an event."""
        self.events.append(
            Event(self.exchange, packet.node, kind, packet.request.message_id)
        )

    def _new_message_id(self) -> str:
        """Draw a message ID in the format that Flower uses."""
        return str(uuid.UUID(int=self._rng.getrandbits(128), version=4))
