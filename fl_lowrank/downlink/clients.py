"""Which reference model each client holds, and when the reference should advance."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from logging import INFO

from ..errors import log

#: The reference advances only if the catch-up traffic for absent clients is at most
#: this fraction of the traffic since it last advanced. Advancing less often saves
#: bytes, but makes the deltas, and thus their compression errors, larger.
CATCH_UP_RATIO = 0.5
#: A client that rejects this many messages in a row only gets uncompressed models.
MAX_REFUSALS = 3


@dataclass
class ClientReferences:
    """The server's record of the references that clients hold.

    Replies need not identify the reference, because a client can only reply after it
    has applied the message.

    Attributes
    ----------
    held : dict
        Fingerprint of each client's reference, by client key.
    refusals : dict
        Number of consecutive messages that a client could not apply, by client key.
    num_sent : int
        Number of messages sent since the reference last advanced.
    num_recipients : int
        Number of recipients of the last broadcast.
    outdated : set of str
        The clients that hold a reference, but do not know the model's present layout.
    lost : set of str
        The clients that have lost their reference, or may have. They get it exactly, so
        that a restart does not change the run.
    """

    held: dict[str, int] = field(default_factory=dict)
    refusals: dict[str, int] = field(default_factory=dict)
    num_sent: int = 0
    num_recipients: int = 0
    outdated: set[str] = field(default_factory=set)
    lost: set[str] = field(default_factory=set)
    #: Reference of each client's last message, and whether that was uncompressed.
    _unanswered: dict[str, tuple[int, bool]] = field(default_factory=dict)
    #: The clients whose last message has an earlier layout.
    _before_layout: set[str] = field(default_factory=set)

    def count_broadcast(self, count: int, num_nodes: int) -> bool:
        """Count the messages of a broadcast; return whether advancing would pay."""
        # A few clients may evaluate a model before many train it, so the size of the
        # previous broadcast counts too.
        num_absent = num_nodes - max(count, self.num_recipients)
        self.num_sent += count
        self.num_recipients = count
        return num_absent <= CATCH_UP_RATIO * self.num_sent

    def record_advance(self, known: Collection[int]) -> None:
        """Record a new reference, to which links lead from the ``known`` ones."""
        self.num_sent = 0
        self.held = {
            client: held for client, held in self.held.items() if held in known
        }

    def record_new_chain(self) -> None:
        """Record a new chain, which no unanswered message belongs to.

        Its reference may equal an earlier one, although the exact arrays have changed.
        """
        self.record_advance(known=())
        self._unanswered = {c: (0, whole) for c, (_, whole) in self._unanswered.items()}

    def record_new_layout(self) -> None:
        """Record that the layout has changed; an unanswered message has the old one."""
        self.outdated = {*self.held, *self._unanswered}
        self._before_layout = set(self._unanswered)

    def record_message(self, client: str, reference: int, *, is_whole: bool) -> None:
        """Record the reference that a client will hold once it has replied."""
        self._unanswered[client] = reference, is_whole
        self._before_layout.discard(client)

    def withdraw_message(self, client: str) -> None:
        """Record that a client's next reply says nothing about its reference."""
        self._unanswered.pop(client, None)

    def record_reply(self, client: str) -> None:
        """Record that a client has replied, and thus holds the reference last sent."""
        if client in self._unanswered:
            self.held[client], was_whole = self._unanswered.pop(client)
            self.lost.discard(client)
            if client not in self._before_layout:
                self.outdated.discard(client)
            if not was_whole:
                self.refusals.pop(client, None)

    def record_rejection(self, client: str) -> bool:
        """Record a rejected message; return whether the whole model will help."""
        _, was_whole = self._unanswered.pop(client, (0, True))
        if self.held.pop(client, None) is not None:
            self.lost.add(client)
        if was_whole:
            return False
        self.refusals[client] = self.refusals.get(client, 0) + 1
        log(INFO, "Compressed: %s will be sent the whole model", client)
        return True
