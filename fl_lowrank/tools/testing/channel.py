"""One direction of the simulated network: packets in flight and their arrival."""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from flwr.app import Metadata

from .faults import Copies
from .records import EventKind


@dataclass(frozen=True)
class Packet:
    """A serialized message in flight, with the metadata of its request.

    The packet of a reply carries the metadata of the request that it answers.
    """

    request: Metadata
    node: int
    data: bytes
    damaged: bool = False


def is_expired(request: Metadata, now: float) -> bool:
    """Return whether a request has expired; Flower then drops its reply too."""
    return request.created_at + request.ttl <= now


class Channel:
    """Packets of one direction, grouped by the exchange in which they arrive."""

    def __init__(
        self, *, lost: EventKind, duplicated: EventKind, delayed: EventKind
    ) -> None:
        self._lost = lost
        self._duplicated = duplicated
        self._delayed = delayed
        self._in_flight: dict[int, list[Packet]] = defaultdict(list)

    def send(
        self,
        exchange: int,
        packet: Packet,
        copies: Copies,
        note: Callable[[EventKind], None],
    ) -> None:
        """Schedule the copies of a packet, and log losses, duplicates and delays."""
        if not copies:
            note(self._lost)
        for _ in copies[1:]:
            note(self._duplicated)
        for delay in copies:
            if delay:
                note(self._delayed)
            self._in_flight[exchange + delay].append(packet)

    def pop_arrivals(self, exchange: int) -> list[Packet]:
        """Remove and return the packets that arrive in an exchange."""
        return self._in_flight.pop(exchange, [])
