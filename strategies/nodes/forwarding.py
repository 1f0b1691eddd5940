"""The base class of the grid wrappers."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from flwr.app import Message, RecordDict

from .grid_traits import GridWrapper
from .waiting import send_and_receive

if TYPE_CHECKING:
    from fl_lowrank.flower.internals import NodeInfo, Run


class ForwardingGrid(GridWrapper):
    """Forwards all calls to a grid, but does not wait for disconnected nodes.

    This is the base class of the grid wrappers, which override single methods.
    `wrap_grid` stacks those that last for a whole run. While the inner strategy
    configures a round, `OrderedGrid` and `ClientSelectionGrid` come before them, to
    list the registered nodes, and to compress the messages that this strategy sends
    itself. If the app or its strategy has its own loop, `CompressedGrid` does that.
    """

    def get_node_ids(self) -> Iterable[int]:
        """Return the IDs of the connected nodes."""
        return self._grid.get_node_ids()

    def set_run(self, run: "Run") -> None:  # noqa: UP037 - imported for types only
        """Set the run of the wrapped grid."""
        self._grid.set_run(run)

    @property
    def run(self) -> Run:
        """The run of the wrapped grid."""
        return self._grid.run

    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        """Create a message with the wrapped grid."""
        return self._grid.create_message(
            content, message_type, dst_node_id, group_id, ttl
        )

    def get_nodes(self) -> "Iterable[NodeInfo]":  # noqa: UP037 - imported for types only
        """Return information on the connected nodes."""
        return self._grid.get_nodes()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their IDs."""
        return self._grid.push_messages(messages)

    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> Iterable[Message]:
        """Return the replies that have arrived, to the given requests or to all."""
        return self._pull(read_message_ids(reply_to_message_ids, message_ids))

    def _pull(self, ids: list[str] | None) -> list[Message]:
        """Do the work of `pull_messages`; None stands for all requests."""
        given = () if ids is None else (ids,)
        return list(self._grid.pull_messages(*given))

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages and wait for replies, but not for disconnected nodes."""
        return send_and_receive(self._grid, messages, timeout=timeout)


def read_message_ids(
    reply_to_message_ids: Iterable[str] | None = None,
    message_ids: Iterable[str] | None = None,
) -> list[str] | None:
    """Return the argument of ``pull_messages``, which has two names in Flower."""
    given = message_ids if reply_to_message_ids is None else reply_to_message_ids
    return None if given is None else list(given)
