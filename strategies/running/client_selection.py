"""Compresses the messages that a strategy sends while it selects a round's clients.

Some strategies first query candidates for their loss, and so send the global model to
far more clients than will train it.
"""

from collections.abc import Iterable
from copy import copy

from flwr.app import Message
from flwr.serverapp import Grid

from ..aggregation.loop_inbox import LoopInbox
from ..incoming.matching import purpose_of
from ..messaging.outbox import Outbox
from ..nodes.forwarding import ForwardingGrid


class ClientSelectionGrid(ForwardingGrid):
    """Compresses models as for an evaluation, and returns decompressed replies.

    Of pushed messages, it only counts the bytes. So it does without a downlink, unless
    ``personal=`` needs a request.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    outbox : Outbox
        Prepares the messages of the run.
    round_ : int
        Number of the round.
    completed_rounds : int
        Number of rounds that have produced the global model.
    """

    def __init__(
        self, grid: Grid, outbox: Outbox, round_: int, completed_rounds: int
    ) -> None:
        super().__init__(grid)
        self._outbox = outbox
        self._round = round_
        self._completed_rounds = completed_rounds

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages unchanged."""
        return super().push_messages([self._count_sent(m) for m in messages])

    def _pull(self, ids: list[str] | None) -> list[Message]:
        """Return the replies that have arrived."""
        return self._count_replies(super()._pull(ids))

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages and wait for their replies."""
        messages = list(messages)
        run_state = self._outbox.state
        needs_requests = run_state.downlink.compresses or run_state.uplink.personal
        if not needs_requests or not any(map(purpose_of, messages)):
            messages = list(map(self._count_sent, messages))
            return self._count_replies(
                super().send_and_receive(messages, timeout=timeout)
            )
        outgoing = [copy(m) if purpose_of(m) else self._count_sent(m) for m in messages]
        ours = [m for m in outgoing if purpose_of(m)]
        self._outbox.record_connected(list(self.get_node_ids()))
        self._outbox.compress_messages(
            ours, "evaluate", self._round, self._completed_rounds, needs_arrays=True
        )
        replies = super().send_and_receive(outgoing, timeout=timeout)
        ids = {m.metadata.message_id for m in ours}
        return LoopInbox(run_state).decompress_replies(replies, ids, self._round)

    def _count_sent(self, message: Message) -> Message:
        return self._outbox.count_other_message(message, self._round)

    def _count_replies(self, replies: Iterable[Message]) -> list[Message]:
        replies = list(replies)
        for reply in replies:
            self._outbox.state.count_other_message(reply, "up", self._round)
        return replies
