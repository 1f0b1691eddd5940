"""Grid wrapper that lets the SuperLink keep models for late clients."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from flwr.app import Message
from flwr.serverapp import Grid

from ..nodes.forwarding import ForwardingGrid
from .run import Run


class KeepingGrid(ForwardingGrid):
    """Sends the messages that `late_clients` selects with a longer time-to-live.

    Only the SuperLink and the client see that time. For the callers, a message still
    expires at its deadline, so they wait as long and report the same errors.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    run : Run
        The server state, which says how long each message is kept.
    """

    def __init__(self, grid: Grid, run: Run) -> None:
        super().__init__(grid)
        self._server_run = run

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their IDs."""
        messages = list(messages)
        with self._extending_ttls(messages):
            return list(super().push_messages(messages))

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Do the same for a grid that waits by itself; see `ReplyCollector`."""
        messages = list(messages)
        with self._extending_ttls(messages):
            return list(super().send_and_receive(messages, timeout=timeout))

    @contextmanager
    def _extending_ttls(self, messages: Sequence[Message]) -> Iterator[None]:
        """Change the metadata in place, since Flower writes the message ID there."""
        outgoing = {id(message.metadata) for message in messages}
        with self._server_run.lock:
            kept = [
                (sent.last_metadata, sent.last_metadata.ttl, sent.pending.keep_until)
                for sent in self._server_run.state.in_flight.messages
                if sent.is_kept and id(sent.last_metadata) in outgoing
            ]
        for metadata, ttl, keep_until in kept:
            metadata.ttl = max(ttl, keep_until - metadata.created_at)
        try:
            yield
        finally:
            for metadata, ttl, _ in kept:
                metadata.ttl = ttl
