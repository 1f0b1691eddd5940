"""The server's record of what one client holds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from .store import ZEROS

#: A client that rejects this many messages in a row only gets uncompressed models.
MAX_REFUSALS = 3


@dataclass
class ClientRecord:
    """What a client has confirmed, and what it has been sent since.

    Replies need not identify the reference, because a client can only reply after it
    has applied the message. Until then it may hold any reference from ``held`` to
    ``sent``, so the next message repeats all links between them.

    Attributes
    ----------
    held, sent : int
        The IDs of the references of the last answered message, and of the last message.
    form, sent_form : int
        The layout that the client is sure to know, or 0; and that of the last message.
    constant : Mapping
        The fingerprints of the exact arrays that were the same in all messages since
        the client was last told the layout. They need not be sent.
    home_bytes : int
        The size of its first model, by which the client has chosen where to store it.
    refusals : int
        Number of consecutive messages that the client could not apply.
    is_lost : bool
        Whether the client has lost its reference, or may have. It then gets the same
        reference again, so that its restart does not change the run.
    is_awaited, is_whole : bool
        Whether the next reply answers the last message, and whether that message held
        the uncompressed reference.
    """

    held: int = ZEROS
    sent: int = ZEROS
    form: int | None = 0
    sent_form: int = 0
    constant: Mapping[str, int] = field(default_factory=dict)
    home_bytes: int = 0
    refusals: int = 0
    is_lost: bool = False
    is_awaited: bool = False
    is_whole: bool = False

    def record_reply(self) -> None:
        """Record that the client holds what it was last sent."""
        if self.is_awaited:
            self.held = self.sent
            self.form = self.sent_form
            self.is_awaited = self.is_lost = False
            if not self.is_whole:
                self.refusals = 0

    def record_rejection(self) -> bool:
        """Record a rejected message; return whether the whole model will help."""
        helps = self.is_awaited and not self.is_whole
        self.refusals += helps
        self.is_lost |= self.held != ZEROS
        self.held = ZEROS
        self.is_awaited = False
        return helps
