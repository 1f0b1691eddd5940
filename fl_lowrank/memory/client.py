"""The client's side of the memory protocol, as a value and pure functions.

A turn is one encoded update. It stays *pending* until a later request tells whether the
server has applied it; only then is the memory settled. Ids of turns are random, so two
different payloads never share one.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from logging import WARNING

from torch import Tensor

from ..errors import ProtocolError, WireError, log
from ..feedback import Feedback, Tensors, named
from ..model.codec import Layout, ModelCodec
from ..model.encoding import Encoded
from ..wire.manifest import Manifest
from ..wire.older_texts import without_ahead
from ..wire.requests import Request, Ticket

#: In place of a feedback's name: the memory is a reference, a whole model.
REFERENCE = "reference"
_NOTE = b"FN"  # before the names of the arrays in a pending payload


@dataclass(frozen=True)
class Memory:
    """What a client remembers between messages; saved before a reply leaves.

    Attributes
    ----------
    fid, epoch, seen
        Training, reset and last request that the memory belongs to.
    base : int
        Id of the last settled turn that the memory contains; 0 for none.
    tensors : dict
        Memory of the feedback: changes of the model, divided by `Request.scale`, and
        times the client's weight if the server keeps a sum of memories.
    pending : tuple of int and bytes, optional
        Id and payload of the turn that the server may or may not have applied. Without
        a payload the tensors are already what the turn leaves if it is applied.
    before : Mapping, optional
        The tensors as they were before the pending turn, and will be again if it is
        lost. None if a lost turn leaves them as they are.
    error_dropped : bool
        An error was dropped, and no reply that says so has arrived yet.
    state : dict
        State of the compressors (warm starts, importance weights).
    """

    fid: bytes
    feedback: str
    epoch: int = 0
    seen: Ticket = (0, 0)
    base: int = 0
    tensors: dict[str, Tensor] = field(default_factory=dict)
    pending: tuple[int, bytes] | None = None
    before: Mapping[str, Tensor] | None = None
    error_dropped: bool = False
    state: dict[str, Tensor] = field(default_factory=dict)


def new_turn() -> int:
    """Draw 64 random bits, never 0."""
    return secrets.randbits(64) or 1


def check_deadline(request: Request) -> None:
    """Raise `ProtocolError` if the deadline of a request has passed."""
    late = time.time() - request.deadline
    if late > 0.0:
        msg = (
            f"request {request.ticket} arrived {late:.0f} s after its deadline; raise "
            "the timeout of the rounds, or correct this machine's clock"
        )
        raise ProtocolError(msg)


def tell_loss(who: str, error: WireError) -> None:
    """Log that a memory is lost, since its pending turn cannot be read."""
    text = (
        "%s: the error-feedback state was reset, because its last update cannot be "
        "read: %s"
    )
    log(WARNING, text, who, error)


def admit(memory: Memory | None, request: Request) -> Memory:
    """Accept a request; begin a new memory if it is of another training or feedback.

    Raises
    ------
    ProtocolError
        If the request is old or repeated.
    """
    if memory is None or memory.fid != request.fid:
        memory = Memory(request.fid, request.feedback, request.epoch)
    if request.ticket <= memory.seen:
        msg = (
            f"request {request.ticket} is not newer than request {memory.seen}; the "
            "network has delayed or repeated it"
        )
        raise ProtocolError(msg)
    if without_ahead(memory.feedback) != without_ahead(request.feedback):
        memory = Memory(request.fid, request.feedback, request.epoch)
    return replace(memory, feedback=request.feedback, seen=request.ticket)


def settle(memory: Memory | None, request: Request, layout: Layout) -> Memory:
    """Admit a request, and bring the memory in line with what it says was applied.

    An update that was lost is not sent again: training has gone on since, and makes up
    for it by itself. What was remembered before stays.

    An error that cannot be kept is dropped, and every reply says so until one has
    arrived. The memory is lost if its pending turn is from an older version and cannot
    be read.

    Returns
    -------
    Memory
        The memory, without a pending turn.

    Raises
    ------
    ProtocolError
        See `admit`.
    """
    memory, feedback = admit(memory, request), named(request.feedback)
    if feedback.has_share and (
        memory.epoch != request.epoch or _has_other_shapes(memory, feedback, layout)
    ):
        memory = _emptied(memory)
    memory = replace(memory, epoch=request.epoch)
    if memory.pending is not None and request.applied == memory.pending[0]:
        (turn, data), tensors = memory.pending, memory.tensors
        try:
            if data:
                sent, payload = opened(data, layout)
                alone = not feedback.has_share
                update = ModelCodec.decode(payload, sent, alone=alone)
                tensors = _left(memory, feedback, update)
        except WireError as error:
            tell_loss("CompressionMod", error)
            return _lost(memory, request, feedback)
        settled = replace(memory, tensors=tensors, base=turn, error_dropped=False)
        return replace(settled, pending=None, before=None)
    if request.applied != memory.base:
        return _lost(memory, request, feedback)
    tensors = memory.tensors
    if memory.pending is not None and memory.before is not None:
        try:
            tensors = {**memory.before}
        except WireError as error:
            tell_loss("CompressionMod", error)
            return _lost(memory, request, feedback)
    return replace(memory, tensors=tensors, pending=None, before=None)


def under_way(
    memory: Memory, feedback: Feedback, turn: int, layout: Layout, sent: Encoded
) -> Memory:
    """Make a turn the pending one.

    An error is stored as the turn leaves it: that is most likely what counts next, and
    then it need not be computed, or written, again.
    """
    if feedback.has_share:
        return replace(memory, pending=(turn, closed(layout, sent[0])))
    tensors = _left(memory, feedback, sent.received(layout, alone=True))
    return replace(memory, tensors=tensors, pending=(turn, b""))


def _left(memory: Memory, feedback: Feedback, sent: Tensors) -> dict[str, Tensor]:
    """Give what an update leaves of the tensors if it is applied."""
    own = {key: memory.tensors[key] for key in feedback.keys(sent)}
    return memory.tensors | feedback.after(own, sent)


def closed(layout: Layout, payload: bytes) -> bytes:
    """Join a payload with the layout of its arrays, as a pending turn keeps it.

    The next request may have other arrays.
    """
    inside = Manifest(new=layout).pack()
    return b"".join((_NOTE, len(inside).to_bytes(4, "little"), inside, payload))


def opened(data: bytes, layout: Layout) -> tuple[Layout, bytes]:
    """Split a pending payload into the layout of its arrays and their bytes.

    Older releases stored no layout if the arrays were those of the request.
    """
    if not data.startswith(_NOTE):
        return layout, data
    begin = len(_NOTE) + 4
    end = begin + int.from_bytes(data[len(_NOTE) : begin], "little")
    return Manifest.unpack(data[begin:end]).new, data[end:]


def _emptied(memory: Memory) -> Memory:
    """Empty a memory, except for its training, epoch and last request."""
    return Memory(memory.fid, memory.feedback, memory.epoch, memory.seen)


def _lost(memory: Memory, request: Request, feedback: Feedback) -> Memory:
    """Continue with an empty memory after the last turn that the server has applied.

    If the server keeps a sum of memories, base 0 tells it of the loss. Otherwise an
    empty memory may follow any turn. It takes that turn as its base, or it would count
    as lost again when the next turn does not arrive.
    """
    if feedback.has_share:
        return _emptied(memory)
    error_dropped = memory.error_dropped or bool(memory.tensors)
    return replace(_emptied(memory), base=request.applied, error_dropped=error_dropped)


def _has_other_shapes(memory: Memory, feedback: Feedback, layout: Layout) -> bool:
    """Whether arrays of a request have another shape than in the memory.

    Arrays that only the memory or only the request has do not matter.
    """
    shapes = {
        key: tuple(t.shape)
        for name, t in layout.items()
        for key in feedback.keys([name])
    }
    return any(
        shapes.get(key, tuple(tensor.shape)) != tuple(tensor.shape)
        for key, tensor in memory.tensors.items()
    )
