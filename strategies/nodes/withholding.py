"""Grid wrapper that answers withheld messages itself, instead of sending them."""

from collections.abc import Iterable

from flwr.app import Message
from flwr.serverapp import Grid

from ..incoming.withheld import WithheldReplies, answer_withheld
from .forwarding import ForwardingGrid


class WithholdingGrid(ForwardingGrid):
    """Gives each message that `withhold` has marked an ID and an error reply."""

    def __init__(self, grid: Grid) -> None:
        super().__init__(grid)
        self._withheld = WithheldReplies()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their IDs."""
        return self._withheld.push(messages, super().push_messages)

    def _pull(self, ids: list[str] | None) -> list[Message]:
        """Return the replies that have arrived."""
        return self._withheld.pull(ids, super()._pull)

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages and wait for their replies."""
        outgoing, errors = answer_withheld(messages)
        return [*super().send_and_receive(outgoing, timeout=timeout), *errors]
