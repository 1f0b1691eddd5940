"""Finds the links that lead from what a client holds to a model.

Without replays, a route consists of the client's own unconfirmed links and one new link
to its target. Only `_find_replay` and `find_entry` add links that were made for other
clients, and both ask `_may_replay`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ..plan.rules import Reason
from ..wire.protocol_versions import CORRECTIONS, MANIFESTS, ZERO_MODEL
from .client_record import ClientRecord
from .delivery import Encoding, Sender
from .initial import OwnArrays
from .precision import MIN_MODEL_BYTES, START_RATIO, follows_updates
from .store import ZEROS, Reference, count_link_bytes

#: Links are replayed if they are at most this many times as large as a first message.
_MAX_REPLAY = 1.5
#: A client starts again with a model that has grown more, to store it elsewhere.
_MAX_GROWTH = 4


class Route(NamedTuple):
    """What a message consists of; clients with the same route get the same bytes.

    Attributes
    ----------
    start : int, optional
        The ID of the reference at which the links start. None sends the reference of
        ``encoding`` uncompressed.
    own : OwnArrays, optional
        The client's initial arrays, if they stand for that start.
    continues : bool
        See `Broadcast`.
    unchanged : frozenset of str
        The exact arrays that the client has already.
    home_bytes : int
        See `ClientRecord`.
    reason : Reason
        Why the client held nothing useful of some arrays.
    """

    encoding: Encoding
    start: int | None
    own: OwnArrays | None = None
    continues: bool = False
    unchanged: frozenset[str] = frozenset()
    home_bytes: int = 0
    reason: Reason = Reason.INITIAL

    @property
    def begins(self) -> bool:
        """Whether the message replaces whatever the client has stored."""
        return self.start in (None, ZEROS) or self.own is not None


def find_route(sender: Sender, record: ClientRecord, own: OwnArrays | None) -> Route:
    """Return a client's route, and record that it was sent."""
    target = sender.target
    route = _choose_route(sender, record, own)
    exact = target.exact_fingerprints
    continues = not route.begins and record.form not in (target.form, None)
    unchanged = frozenset[str]()
    if route.begins or continues:
        record.constant = exact
        record.form = 0
    else:
        record.constant = dict(record.constant.items() & exact.items())
        unchanged = frozenset(
            record.constant if target.receiver.supports(MANIFESTS) else ()
        )
    reason = Reason.NO_REFERENCE if route.begins else Reason.ALTERNATING
    if record.sent_form != target.form:
        reason = Reason.NEW_LAYOUT if record.sent_form else Reason.INITIAL
    if route.begins:
        record.held = ZEROS
        record.home_bytes = target.num_bytes
    record.sent = route.encoding.reference.id
    record.sent_form = target.form
    record.pause = max(record.pause - 1, 0)
    record.is_awaited = True
    record.is_whole = route.start is None
    return Route(*route[:3], continues, unchanged, record.home_bytes, reason)


def _choose_route(sender: Sender, record: ClientRecord, own: OwnArrays | None) -> Route:
    """Start from the client's reference, or its initial arrays, or else from zeros."""
    if record.pause:
        return Route(sender.copy_target(), None)
    route = _route_returning(sender, record)
    # A client that has failed to decode may not have the arrays that it has announced.
    if route is None and own is not None and not record.refusals:
        route = _route_from_initial(sender, own)
    return route or _route_from_zeros(sender)


def _route_returning(sender: Sender, record: ClientRecord) -> Route | None:
    """Return the route from a client's last reference; None if it must start again."""
    target = sender.target
    last = sender.store.references.get(record.sent)
    if last is None or not target.receiver.supports(last.protocol_version):
        return None
    unanswered = sender.store.find_path(record.held, record.sent)
    if (
        record.held == ZEROS
        or unanswered is None
        or target.num_bytes > _MAX_GROWTH * record.home_bytes
        or (
            not target.receiver.supports(CORRECTIONS)
            and record.form not in (target.form, None)
        )
        or (encoding := _encode_after_replay(sender, last, unanswered)) is None
    ):
        return None
    path = sender.store.find_path(record.held, encoding.reference.id)
    if path is None or count_link_bytes(path) > target.num_bytes:
        return _route_uncompressed(sender, encoding)
    return Route(encoding, record.held)


def _route_from_initial(sender: Sender, own: OwnArrays) -> Route | None:
    """Return the route from a client's own initial arrays, if they are of use."""
    target = sender.target
    initial = sender.store.references.get(own.reference)
    if initial is None or not target.receiver.supports(initial.protocol_version):
        return None
    is_initial = initial.digest == target.digest
    if not is_initial and initial.number == sender.delivery.number:
        # A personal initial model: the client lacks the arrays that differ.
        common = initial.arrays.items()
        initial = sender.copy_target().reference
        equal = dict(common & initial.arrays.items())
        own = own._replace(missing=own.missing.union(target.lossy.keys() - equal))
    missing_bytes = target.count_bytes(own.missing)
    if missing_bytes > START_RATIO * target.num_bytes and not is_initial:
        return None
    start: int | None = initial.id
    encoding = None
    # With replays, a client that has all initial arrays is like any holder of them.
    if initial.digest == target.digest or (sender.replays and not own.missing):
        encoding = _encode_after_replay(sender, initial, [])
    if encoding is None:
        encoding = sender.encode_from_initial(initial, own.missing)
        if encoding is None:
            return None
        start = encoding.reference.parent
    if start is None or not _can_begin(sender, start, encoding.reference):
        return None
    has_arrays = encoding.reference.arrays or is_initial or not own.missing
    return Route(encoding, start, own) if has_arrays else None


def _route_from_zeros(sender: Sender) -> Route:
    """Return the route of a client that holds nothing."""
    encoding = _encode_first(sender)
    if _can_begin(sender, ZEROS, encoding.reference):
        return Route(encoding, ZEROS)
    return _route_uncompressed(sender, encoding)


def _route_uncompressed(sender: Sender, encoding: Encoding) -> Route:
    """Send the reference of an encoding as plain arrays, or else the target itself."""
    return Route(encoding if encoding.reference.arrays else sender.copy_target(), None)


def _can_begin(sender: Sender, start: int, end: Reference) -> bool:
    """Return whether links lead to a reference, for a client that knows no layout."""
    path = sender.store.find_path(start, end.id)
    if path is None or any(reference.changes_layout for reference in path):
        return False
    return count_link_bytes(path) < sender.target.num_bytes


def _encode_first(sender: Sender) -> Encoding:
    """Encode a first message: from zeros, or from a reference that others share."""
    target = sender.target
    if target.num_bytes < MIN_MODEL_BYTES or not target.receiver.supports(ZERO_MODEL):
        return sender.copy_target()
    entry = find_entry(sender)
    if entry is not None and (joined := sender.encode_from(entry, is_first=True)):
        return joined
    return sender.encode_from_zeros()


def find_entry(sender: Sender) -> Reference | None:
    """Return the latest reference that new clients may join by a short replay."""
    if not sender.delivery.joins:
        return None
    for entry in reversed(sender.store.references.values()):
        # Whoever joined a reference that the others have left would have to catch up.
        age = sender.delivery.number - entry.number
        if not entry.arrays or age >= sender.delivery.interval + 1:
            continue
        path = sender.store.find_path(ZEROS, entry.id)
        if (
            path
            and all(_may_replay(sender, reference) for reference in path)
            and count_link_bytes(path) <= _MAX_REPLAY * count_link_bytes(path[:1])
            and _can_begin(sender, ZEROS, entry)
        ):
            return entry
    return None


def _encode_after_replay(
    sender: Sender, last: Reference, unanswered: Sequence[Reference]
) -> Encoding | None:
    """Encode the target for a reference, or for a later one that others share."""
    if _is_too_long(sender, unanswered):
        return None
    if not sender.delivery.shares and (own := sender.encode_from(last)):
        return own
    path = _find_replay(sender, last)
    if _is_too_long(sender, [*unanswered, *path]):
        return sender.encode_from(last) if follows_updates(sender.codec) else None
    return sender.encode_from(path[-1] if path else last)


def _is_too_long(sender: Sender, path: Sequence[Reference]) -> bool:
    """Return whether a first message would be clearly smaller than these links."""
    size = sender.target.num_bytes
    # With precise rules, all messages are larger, and one link shows by how much.
    first = max(START_RATIO * size, count_link_bytes(path[:1]))
    limit = size if size < MIN_MODEL_BYTES else _MAX_REPLAY * first
    return len(path) > 1 and count_link_bytes(path) > limit


def _may_replay(sender: Sender, reference: Reference) -> bool:
    """Return whether a reference may be sent on the way to a later model."""
    return (
        sender.replays
        and reference.is_replayable
        and sender.target.receiver.supports(reference.protocol_version)
        and reference.number < sender.delivery.number
    )


def _find_replay(sender: Sender, last: Reference) -> list[Reference]:
    """Return the references through which the other holders of one have advanced."""
    path = list[Reference]()
    while last.successor in sender.store.references:
        last = sender.store.references[last.successor]
        if last.link is None or not _may_replay(sender, last):
            break
        path.append(last)
    # The target must be encodable for the last reference, or be encoded for it already.
    while path and not (path[-1].arrays or path[-1].id in sender.delivery.bases):
        path.pop()
    return path
