"""Grid wrapper that keeps the replies to registrations and probes from the app."""

from collections.abc import Iterable
from threading import Lock

from flwr.app import ConfigRecord, Message, Metadata
from flwr.serverapp import Grid

from fl_lowrank.errors import WireError
from fl_lowrank.wire.requests import HELLO, REQUEST_KEY, Request

from ..incoming.matching import find_expiry
from .forwarding import ForwardingGrid
from .grid_traits import read_clock


class OwnRepliesGrid(ForwardingGrid):
    """Returns the reply to a registration request only to a pull that names its ID.

    Notices and probes are such requests too. A pull without IDs takes all replies from
    Flower, so ours wait here until they are asked for, or expire.
    """

    def __init__(self, grid: Grid) -> None:
        super().__init__(grid)
        self._lock = Lock()
        self._requests: list[Metadata] = []  # into which Flower writes the IDs
        self._held: dict[str, Message] = {}  # by request ID

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their IDs."""
        return super().push_messages(self._record_own(messages))

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Do the same for a grid that waits by itself; see `ReplyCollector`."""
        return super().send_and_receive(self._record_own(messages), timeout=timeout)

    def _record_own(self, messages: Iterable[Message]) -> list[Message]:
        """Note our requests before they are sent, since another thread may pull."""
        messages = list(messages)
        if own := [m.metadata for m in messages if _is_registration_request(m)]:
            now = read_clock(self)
            with self._lock:
                self._requests = [x for x in self._requests if find_expiry(x) > now]
                ids = {request.message_id for request in self._requests}
                self._held = {i: x for i, x in self._held.items() if i in ids}
                self._requests += own
        return messages

    def _pull(self, ids: list[str] | None) -> list[Message]:
        """Return the replies that have arrived; without IDs, only those of the app."""
        replies = super()._pull(ids)
        with self._lock:
            if ids is not None:
                return replies + [self._held.pop(i) for i in ids if i in self._held]
            own = {request.message_id for request in self._requests} - {""}
            by_id = [(reply.metadata.reply_to_message_id, reply) for reply in replies]
            self._held.update(pair for pair in by_id if pair[0] in own)
        return [reply for id_, reply in by_id if id_ not in own]


def _is_registration_request(message: Message) -> bool:
    if not message.has_content() or message.content.array_records:
        return False
    record = message.content.config_records.get(REQUEST_KEY, ConfigRecord())
    data = record.get(REQUEST_KEY)
    try:
        return isinstance(data, bytes) and Request.unpack(data).purpose == HELLO
    except WireError:
        return False
