"""Supplies the message IDs that a hand-written grid of a unit test does not assign.

Flower's strategies need no IDs, but a compressed reply is decoded against its request.
"""

from collections import defaultdict
from collections.abc import Iterable
from uuid import uuid4

from flwr.app import Message
from flwr.serverapp import Grid

from fl_lowrank.flower.internals import set_metadata

from .forwarding import ForwardingGrid
from .grid_traits import can_poll


def with_message_ids(grid: Grid) -> Grid:
    """Wrap a grid in a `MessageIdGrid`, unless the grid is Flower's own."""
    return grid if can_poll(grid) else MessageIdGrid(grid)


def pair_by_node(requests: Iterable[Message], replies: Iterable[Message]) -> bool:
    """Give answered requests and their replies the IDs they lack; return whether any.

    This must follow the exchange, since a proxy may forward to one of Flower's grids,
    which assign the IDs themselves. A node answers requests of one type in order.
    """
    unpaired = defaultdict[tuple[int, str], list[Message]](list)
    for request in requests:
        metadata = request.metadata
        if not metadata.message_id:
            unpaired[metadata.dst_node_id, metadata.message_type].append(request)
    has_paired = False
    for reply in replies:
        metadata = reply.metadata
        candidates = unpaired[metadata.src_node_id, metadata.message_type]
        if candidates and not metadata.reply_to_message_id:
            set_metadata(reply, reply_to_message_id=_assign_id(candidates.pop(0)))
            has_paired = True
    return has_paired


def _assign_id(request: Message) -> str:
    set_metadata(request, message_id=uuid4().hex)
    return request.metadata.message_id


class MessageIdGrid(ForwardingGrid):
    """Assigns message IDs if the wrapped grid does not, as the registration shows."""

    def __init__(self, grid: Grid) -> None:
        super().__init__(grid)
        self._lacks_ids = False
        #: What the wrapped grid has returned for each pushed message, by assigned ID.
        self._handles: dict[str, str] = {}

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages, and pair the replies by node if they name no request."""
        messages = list(messages)
        replies = list(super().send_and_receive(messages, timeout=timeout))
        if pair_by_node(messages, replies):
            self._lacks_ids = True
        return replies

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their IDs."""
        if not self._lacks_ids:
            return super().push_messages(messages)
        messages = list(messages)
        ids = [_assign_id(message) for message in messages]
        self._handles.update(zip(ids, super().push_messages(messages), strict=False))
        return ids

    def _pull(self, ids: list[str] | None) -> list[Message]:
        """Return the replies that have arrived."""
        if ids is None:
            return super()._pull(None)
        return super()._pull([self._handles.get(id_, id_) for id_ in ids])
