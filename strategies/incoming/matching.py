"""Matches replies with requests, and classifies compressed replies and errors.

The module `replies` parses the contents of a compressed reply.
"""

from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from logging import WARNING

from flwr.app import Error, Message, MessageType, Metadata, RecordDict

from fl_lowrank.errors import WireError
from fl_lowrank.flower.internals import ErrorCode, log, make_message
from fl_lowrank.flower.sent_model import SentModel
from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.rules import Reason
from fl_lowrank.types import Tensors
from fl_lowrank.wire.keys import DIVERGED_KEY
from fl_lowrank.wire.payloads import Layout
from fl_lowrank.wire.requests import REFUSAL_KEY, STYPE, TRAIN, Request

from ..ledger import MessageContext, Purpose

#: Placeholder request for a client that replies as it would without fl-lowrank.
NO_REQUEST = Request(TRAIN, bytes(16), 0, (0, 0), 0, 0, 1.0, 0.0)
NO_ARRAYS = "found 0 arrays in the reply; expected those of the trained model"
INCONSISTENT_KEYS = (
    "the keys of its records or metrics differ from those of most replies; return the "
    "same keys from all clients"
)
#: With a shorter time-to-live, a message would expire before its node receives it.
_MIN_TTL_SECONDS = 0.5

#: The error codes when no ClientApp replied: the message or its reply was lost, the
#: node disconnected, or a simulated app's process died.
_UNANSWERED = (
    ErrorCode.MESSAGE_UNAVAILABLE,
    ErrorCode.NODE_UNAVAILABLE,
    ErrorCode.UNKNOWN,
)


class OwnFailure(Error):
    """An error of fl-lowrank itself: a refused request, or an unreadable reply.

    The error code cannot tell, because Flower's mods and the app's use the same one.
    """

    def __eq__(self, other: object) -> bool:
        """Compare as any other error, since strategies receive both kinds."""
        return isinstance(other, Error) and vars(self) == vars(other)

    __hash__ = Error.__hash__


class RequestState(Enum):
    """Where an unanswered request is in its life; only `InFlight.move` changes this.

    In any state, a request ends with its reply, or when it is given up. The other
    transitions are::

        AWAITED   -> PUSHED     the loop pushes the message
        PUSHED    -> POLLED     the loop pulls
        POLLED    -> SET_ASIDE  the loop pushes again
        SET_ASIDE -> POLLED     the loop asks for a late reply
        SET_ASIDE -> OVERTAKEN  the client gets another request
        any state -> OVERTAKEN  the key has a new owner
    """

    #: A round or a call waits for the reply, and will end the request. Until then, the
    #: client gets no other request.
    AWAITED = auto()
    #: A loop has pushed the message, and may never pull it, so the request can expire.
    PUSHED = auto()
    #: The same, after the loop has asked for the reply in vain.
    POLLED = auto()
    #: The loop has moved on. The model is on disk, so a late reply can be decoded.
    SET_ASIDE = auto()
    #: The same, after the client has been sent a newer request, at which it rolls this
    #: update back, or after its key has passed to another node. The reply must not
    #: change the protocol's state.
    OVERTAKEN = auto()


@dataclass
class MomentsRequest:
    """The request for a client's optimizer moments, which goes with that for an update.

    Attributes
    ----------
    layout, payload
        The compressed mean moments that were sent. The reply is a difference from them.
    reply : bytes, optional
        The client's moments, from their arrival until its update is accepted.
    """

    round: int
    request: Request
    layout: Layout
    payload: bytes
    reply: bytes | None = None


@dataclass(frozen=True)
class PendingRequest(MessageContext):
    """A message to a client whose reply is still outstanding.

    Attributes
    ----------
    sent : SentModel
        The model for the client, before compression.
    request : Request
        The request to the client's mod; `NO_REQUEST` if there is none.
    needs_individual_update : bool
        Whether the strategy needs this client's individual update, not only the mean.
    bypass : Reason or Cause, optional
        Why the update is not compressed, if it is not.
    known_masks : Mapping
        The masks that the reply may refer to; see `KnownMasks`.
    moments : MomentsRequest, optional
        The request for optimizer moments in the same message.
    tightened : Reason, optional
        Why the request asks for more precision than the settings do, if it does.
    state : RequestState
        Whether the server still waits for the reply.
    client_copy : Mapping, optional
        If the request is overtaken, the client's part of an aggregated feedback state
        as it was before.
    keep_until : float
        The Unix time until which the SuperLink may keep the message for a late client.
    has_own_ttl : bool
        Whether the app has limited the message's time-to-live itself.
    """

    sent: SentModel
    request: Request = NO_REQUEST
    needs_individual_update: bool = False
    bypass: Reason | Cause | None = None
    known_masks: Mapping[str, bytes] = field(default_factory=dict)
    moments: MomentsRequest | None = None
    tightened: Reason | None = None
    state: RequestState = RequestState.AWAITED
    client_copy: Tensors | None = None
    keep_until: float = 0.0
    has_own_ttl: bool = False

    @property
    def is_open(self) -> bool:
        """Whether the message has a request, and its client has no newer one."""
        return (
            self.request is not NO_REQUEST and self.state is not RequestState.OVERTAKEN
        )


#: A request with its reply.
type MatchedReply = tuple[PendingRequest, Message]


def purpose_of(message: Message) -> Purpose | None:
    """Return a message's task; None unless it has a model to train or evaluate."""
    kind = message.metadata.message_type.partition(".")[0]
    if not message.content.array_records:
        return None
    purposes: dict[str, Purpose] = {
        MessageType.TRAIN: "train",
        MessageType.EVALUATE: "evaluate",
    }
    return purposes.get(kind)


def match_by_request_id(
    who: str, awaited: Collection[str], replies: Iterable[Message]
) -> tuple[dict[str, Message], dict[str, Message]]:
    """Match replies with requests; return valid replies and errors by request ID.

    A reply is attributed to the client that the request was sent to, whatever the reply
    claims. Late and repeated replies are discarded.

    Parameters
    ----------
    who : str
        Name of the strategy, for the log.
    awaited : collection of str
        Message IDs of the open requests.
    replies : iterable of Message
        Replies of any clients.
    """
    valid: dict[str, Message] = {}
    errors: dict[str, Message] = {}
    for message in map(refusal_to_error, replies):
        request = message.metadata.reply_to_message_id
        if request not in awaited or request in valid:
            log(WARNING, "%s: discarded a late or repeated reply", who)
        elif message.has_error():
            errors[request] = message
        else:
            valid[request] = message
    return valid, {r: m for r, m in errors.items() if r not in valid}


def is_unanswered(reply: Message) -> bool:
    """Return whether an error means that no ClientApp has replied so far."""
    return reply.has_error() and reply.error.code in _UNANSWERED


def is_from_mod(reply: Message) -> bool:
    """Return whether an fl-lowrank mod wrote a reply, which may be a refusal."""
    if reply.has_error():
        return False
    return is_compressed(reply) or refusal_to_error(reply) is not reply


def refusal_to_error(reply: Message) -> Message:
    """Convert a mod's refusal, which is sent as an ordinary reply, into an error."""
    if reply.has_error() or reply.content.array_records:
        return reply
    for record in reply.content.config_records.values():
        if isinstance(reason := record.get(REFUSAL_KEY), str):
            return error_reply(reply, reason, is_own=DIVERGED_KEY not in record)
    return reply


def read_refusal_reason(reply: Message) -> str | None:
    """Return why a mod has refused a request; None for any other reply."""
    reply = refusal_to_error(reply)
    if reply.has_error() and reply.error.code == ErrorCode.MOD_FAILED_PRECONDITION:
        return str(reply.error.reason)
    return None


def restore_first_ids(
    replies: Iterable[Message], second_ids: Mapping[str, str]
) -> list[Message]:
    """Give replies to second messages the first IDs, and drop the earlier refusals."""
    first_ids = {second: first for first, second in second_ids.items() if second}
    restored = []
    for reply in replies:
        id_ = reply.metadata.reply_to_message_id
        if id_ in first_ids:
            restored.append(_redirect_reply(reply, first_ids[id_]))
        elif id_ not in second_ids:
            restored.append(reply)
    return restored


def _redirect_reply(reply: Message, message_id: str) -> Message:
    """Return a reply as the answer to another message."""
    own = reply.metadata
    metadata = Metadata(
        run_id=own.run_id,
        message_id=own.message_id,
        src_node_id=own.src_node_id,
        dst_node_id=own.dst_node_id,
        reply_to_message_id=message_id,
        group_id=own.group_id,
        created_at=own.created_at,
        ttl=own.ttl,
        message_type=own.message_type,
    )
    if reply.has_error():
        return make_message(metadata=metadata, error=reply.error)
    return make_message(metadata=metadata, content=reply.content)


def find_expiry(request: Metadata) -> float:
    """Return the Unix time at which a request's time-to-live ends."""
    return request.created_at + request.ttl


def renew_message(first: Metadata, content: RecordDict, now: float) -> Message | None:
    """Return a new message that expires with an earlier one; None if too late."""
    ttl = find_expiry(first) - now
    if ttl < _MIN_TTL_SECONDS:
        return None
    return Message(
        content, first.dst_node_id, first.message_type, ttl=ttl, group_id=first.group_id
    )


def error_reply(reply: Message, reason: str, *, is_own: bool = False) -> Message:
    """Return an error message that replaces a reply; ``is_own`` marks `OwnFailure`."""
    error = (OwnFailure if is_own else Error)(ErrorCode.MOD_FAILED_PRECONDITION, reason)
    return make_message(metadata=reply.metadata, error=error)


def reply_bytes(message: Message) -> bytes:
    """Return the bytes of a reply's single compressed array.

    Raises
    ------
    WireError
        If `CompressionMod` did not write the reply.
    """
    records = list(message.content.array_records.values())
    arrays = [array for record in records for array in record.values()]
    if not records:
        raise WireError(NO_ARRAYS)
    if len(records) != 1 or len(arrays) != 1 or arrays[0].stype != STYPE:
        found = f"{len(arrays)} arrays in {len(records)} records"
        found += f" of {arrays[0].stype}" if arrays else ""
        msg = (
            f"expected one array of type {STYPE}, found {found}; put CompressionMod() "
            "first in the ClientApp's mods"
        )
        raise WireError(msg)
    data: bytes = arrays[0].data
    return data


def is_compressed(message: Message) -> bool:
    """Return whether `CompressionMod` wrote the arrays of a reply."""
    records = message.content.array_records.values()
    return any(array.stype == STYPE for record in records for array in record.values())


def metrics_structure(message: Message, *, lengths: bool) -> Hashable:
    """Return a reply's metric names, and optionally the ``lengths`` of its lists."""
    return tuple(
        (
            key,
            tuple(
                (name, len(value) if lengths and isinstance(value, list) else -1)
                for name, value in sorted(record.items())
            ),
        )
        for key, record in sorted(message.content.metric_records.items())
    )
