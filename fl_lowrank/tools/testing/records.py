"""The log of a `LoopbackGrid`: every message sent, and what happened to it."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

type Direction = Literal["down", "up"]
#: The metric by which clients are weighted, as in Flower's strategies.
_WEIGHT = "num-examples"


@dataclass(frozen=True)
class MessageRecord:
    """One message that was sent, even if it was then lost.

    Parameters
    ----------
    exchange
        The exchange in which the message was sent.
    array_bytes
        The sum of ``len(array.data)`` over all arrays of all ArrayRecords. Equal arrays
        in a record count once, because Flower sends them once.
    proto_bytes
        The size of the complete message in protobuf.
    metrics
        The scalar values of the message's MetricRecords.
    """

    exchange: int
    direction: Direction
    node_id: int
    message_id: str
    message_type: str
    array_bytes: int
    proto_bytes: int
    metrics: Mapping[str, float] = field(default_factory=dict, repr=False)


class EventKind(StrEnum):
    """The events that can happen to a message or a client.

    Delivery and expiry are logged once for each copy that arrives. Loss, duplication,
    delay and corruption are logged when the message is sent. ``HANDLED`` is logged when
    a call of the ClientApp has finished and its state is saved.
    """

    REQUEST_LOST = "request_lost"
    REQUEST_DUPLICATED = "request_duplicated"
    REQUEST_DELAYED = "request_delayed"
    REQUEST_DAMAGED = "request_damaged"
    REQUEST_DELIVERED = "request_delivered"
    REQUEST_EXPIRED = "request_expired"
    UNREACHABLE = "unreachable"
    MEMORY_LOST = "memory_lost"
    HANDLED = "handled"
    CLIENT_RAISED = "client_raised"
    CRASHED_BEFORE_SAVE = "crashed_before_save"
    CRASHED_AFTER_REPLY = "crashed_after_reply"
    REPLY_LOST = "reply_lost"
    REPLY_DUPLICATED = "reply_duplicated"
    REPLY_DELAYED = "reply_delayed"
    REPLY_DAMAGED = "reply_damaged"
    REPLY_DELIVERED = "reply_delivered"
    REPLY_EXPIRED = "reply_expired"


@dataclass(frozen=True)
class Event:
    """One event; ``message_id`` is the ID of the request concerned."""

    exchange: int
    node: int
    kind: EventKind
    message_id: str


@dataclass
class TrafficLog:
    """All messages sent and all events, in order."""

    messages: list[MessageRecord] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)

    @property
    def bytes_down(self) -> int:
        """Protobuf bytes of all requests, including lost ones."""
        return sum(m.proto_bytes for m in self.messages if m.direction == "down")

    @property
    def bytes_up(self) -> int:
        """Protobuf bytes of all replies, including lost ones."""
        return sum(m.proto_bytes for m in self.messages if m.direction == "up")

    @property
    def array_bytes_down(self) -> int:
        """Bytes of array data in all requests, including lost ones."""
        return sum(m.array_bytes for m in self.messages if m.direction == "down")

    @property
    def array_bytes_up(self) -> int:
        """Bytes of array data in all replies, including lost ones."""
        return sum(m.array_bytes for m in self.messages if m.direction == "up")

    def metrics(self, message_type: str = "evaluate") -> list[dict[str, float]]:
        """Return the mean of the clients' metrics for each exchange, in order.

        Clients are weighted by ``num-examples``, as in Flower's strategies.

        Raises
        ------
        LookupError
            If no reply to a message of this type contains metrics.
        """
        exchanges = defaultdict[int, list[Mapping[str, float]]](list)
        for m in self.messages:
            if m.direction == "up" and m.message_type == message_type and m.metrics:
                exchanges[m.exchange].append(m.metrics)
        if not exchanges:
            known = sorted({m.message_type for m in self.messages if m.metrics})
            msg = (
                f"expected clients to answer messages of type {message_type!r} with a "
                f"MetricRecord, found metrics for {known or 'no message type'}; "
                f"events so far: {dict(self.counts())}"
            )
            raise LookupError(msg)
        return [_means(answers) for _, answers in sorted(exchanges.items())]

    def counts(self) -> Counter[EventKind]:
        """Return how often each kind of event has occurred."""
        return Counter(event.kind for event in self.events)


def _means(answers: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Average each metric over the clients that have sent it."""
    sums, weights = defaultdict[str, float](float), defaultdict[str, float](float)
    for metrics in answers:
        weight = metrics.get(_WEIGHT, 1.0)
        for name, value in metrics.items():
            sums[name] += weight * value
            weights[name] += weight
    return {name: sums[name] / weights[name] for name in sums if weights[name]}
