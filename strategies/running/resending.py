"""Sends a request a second time if its client lacks the reference of the first.

Such a client has not called its app, so it can still take part in the round. The second
message has the same `Request`, which a client serves at most once.
"""

import time
from collections.abc import Iterable, Sequence

from flwr.app import Message
from flwr.serverapp import Grid

from ..incoming.matching import renew_message, restore_first_ids
from ..nodes.forwarding import ForwardingGrid
from ..nodes.grid_traits import read_clock
from .messages import rebuild_refused
from .run import Run


class ResendingGrid(ForwardingGrid):
    """Replaces a refusal by the reply to a second message, under the first one's ID.

    docs/reference/fault-tolerance.md lists when the client still misses its round.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    run : Run
        The server state, which decides what is sent again.
    """

    def __init__(self, grid: Grid, run: Run) -> None:
        super().__init__(grid)
        self._server_run = run

    def list_second_ids(self) -> dict[str, str]:
        """See `ForwardingGrid`."""
        with self._server_run.lock:
            return self._server_run.state.in_flight.list_second_ids()

    def _pull(self, ids: list[str] | None) -> list[Message]:
        """Return the replies that have arrived, and send refused requests again."""
        if ids is None:
            arrived = super()._pull(None)
        else:
            second_ids = self.list_second_ids()
            arrived = super()._pull([second_ids.get(i, i) for i in ids])
        replies, again = self._take_refusals(self._restore_ids(arrived))
        if not again:
            return replies
        pushed = [*filter(None, super().push_messages([m for m, _ in again]))]
        # If Flower rejects the second message, the refusal stands.
        replies += [reply for m, reply in again if m.metadata.message_id not in pushed]
        if pushed:
            replies += self._restore_ids(super()._pull(pushed))
        return replies

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Do the same for a grid that waits by itself; see `ReplyCollector`."""
        begin = time.monotonic()
        replies = self._restore_ids(super().send_and_receive(messages, timeout=timeout))
        replies, again = self._take_refusals(replies)
        if not again:
            return replies
        if timeout is not None:
            timeout = max(timeout - (time.monotonic() - begin), 0.0)
        arrived = super().send_and_receive([m for m, _ in again], timeout=timeout)
        return replies + self._restore_ids(arrived)

    def give_up(self, message_ids: Iterable[str]) -> None:
        """See `ForwardingGrid`."""
        second_ids = self.list_second_ids()
        super().give_up([second_ids.get(i, i) for i in message_ids])

    def _take_refusals(
        self, replies: Sequence[Message]
    ) -> tuple[list[Message], list[tuple[Message, Message]]]:
        """Return the final replies, and each second message with its refusal."""
        by_id = {reply.metadata.reply_to_message_id: reply for reply in replies}
        again = {}
        with self._server_run.lock:
            for sent, content in rebuild_refused(self._server_run, replies):
                if message := renew_message(sent.metadata, content, read_clock(self)):
                    sent.last_metadata = message.metadata
                    again[sent.id] = message, by_id[sent.id]
        final = [r for r in replies if r.metadata.reply_to_message_id not in again]
        return final, list(again.values())

    def _restore_ids(self, replies: Iterable[Message]) -> list[Message]:
        """Give replies the IDs that the loop knows, and drop repeated refusals."""
        return restore_first_ids(list(replies), self.list_second_ids())
