"""Messages that the server does not send, and the error replies that stand for them."""

import time
from collections.abc import Callable, Iterable
from uuid import uuid4

from flwr.app import ConfigRecord, Error, Message, Metadata, RecordDict

from fl_lowrank.flower.internals import ErrorCode, make_message, set_metadata
from fl_lowrank.wire.requests import REFUSAL_KEY, REQUEST_KEY

from .matching import find_expiry

_ID_PREFIX = "withheld-"


def withhold(message: Message, reason: str) -> None:
    """Replace a message's content by the reason why it must not be sent.

    Should the message pass no `WithheldReplies`, a mod refuses its empty request.
    """
    record = ConfigRecord({REQUEST_KEY: b"", REFUSAL_KEY: reason})
    message.content = RecordDict({REQUEST_KEY: record})


def read_withholding_reason(message: Message) -> str | None:
    """Return the reason that was given to `withhold`; None for any other message."""
    record = message.content.config_records.get(REQUEST_KEY, ConfigRecord())
    reason = record.get(REFUSAL_KEY)
    return reason if isinstance(reason, str) else None


def is_withheld_id(message_id: str) -> bool:
    """Return whether an ID belongs to a message that no node has received."""
    return message_id.startswith(_ID_PREFIX)


def answer_withheld(messages: Iterable[Message]) -> tuple[list[Message], list[Message]]:
    """Return the messages to send, and an error reply for each of the others."""
    outgoing, errors = [], []
    for message in messages:
        if (reason := read_withholding_reason(message)) is None:
            outgoing.append(message)
        else:
            set_metadata(message, message_id=_ID_PREFIX + uuid4().hex)
            errors.append(_create_error(message.metadata, reason))
    return outgoing, errors


def _create_error(request: Metadata, reason: str) -> Message:
    """Build a reply; Flower's constructor fails outside a task, or after the TTL."""
    metadata = Metadata(
        run_id=request.run_id,
        message_id="",
        src_node_id=request.dst_node_id,
        dst_node_id=request.src_node_id,
        reply_to_message_id=request.message_id,
        group_id=request.group_id,
        created_at=time.time(),
        ttl=request.ttl,
        message_type=request.message_type,
    )
    error = Error(ErrorCode.MOD_FAILED_PRECONDITION, reason)
    return make_message(metadata=metadata, error=error)


class WithheldReplies:
    """Keeps the error replies to pushed messages until a loop pulls them."""

    def __init__(self) -> None:
        self._errors: dict[str, Message] = {}

    def push(
        self,
        messages: Iterable[Message],
        send: Callable[[list[Message]], Iterable[str]],
    ) -> list[str]:
        """Pass all but the withheld messages to ``send``; return the IDs of both."""
        messages = list(messages)
        outgoing, errors = answer_withheld(messages)
        if not errors:
            return list(send(outgoing))
        now = time.time()
        self.take(
            i for i, e in [*self._errors.items()] if find_expiry(e.metadata) < now
        )
        self._errors.update({e.metadata.reply_to_message_id: e for e in errors})
        sent_ids = iter(send(outgoing) if outgoing else ())
        ids = (message.metadata.message_id for message in messages)
        merged = (id_ if is_withheld_id(id_) else next(sent_ids, None) for id_ in ids)
        return [id_ for id_ in merged if id_ is not None]

    def pull(
        self,
        message_ids: list[str] | None,
        receive: Callable[[list[str] | None], Iterable[Message]],
    ) -> list[Message]:
        """Return the errors among some IDs, and what ``receive`` has for the others."""
        if message_ids is None:
            return [*self.take(list(self._errors)), *receive(None)]
        sent = [id_ for id_ in message_ids if not is_withheld_id(id_)]
        if message_ids and not sent:
            return self.take(message_ids)
        return [*self.take(message_ids), *receive(sent)]

    def take(self, message_ids: Iterable[str]) -> list[Message]:
        """Remove and return the errors that are kept for some of the IDs."""
        errors = (self._errors.pop(id_, None) for id_ in message_ids)
        return [error for error in errors if error is not None]
