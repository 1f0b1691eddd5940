"""A client's turn: the way of an update from training to the reply, step by step.

`take_turn` takes that of the model. The moments of an optimizer are an `ArrayGroup` as
well, and take fewer steps, by the same functions (`moment_exchange`).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Context, Message
from numpy.typing import NDArray
from torch import Tensor

from fl_lowrank import feedback as feedbacks
from fl_lowrank.feedback import Tensors
from fl_lowrank.flower.arrays import Model, array_of, copies_of
from fl_lowrank.memory import client as protocol
from fl_lowrank.memory.client import Memory
from fl_lowrank.model.array_kinds import holds
from fl_lowrank.model.codec import Layout, ModelCodec, layout_of
from fl_lowrank.model.encoding import Encoded
from fl_lowrank.model.exact_coding import encode_exact
from fl_lowrank.model.ranges import ANY, range_of
from fl_lowrank.model.travel import checked_up
from fl_lowrank.rng import Rng
from fl_lowrank.sampling import Entries, sample
from fl_lowrank.wire import levels
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.requests import Reply, Request
from fl_lowrank.wire.ways import CODED, Way

from .importance import Weighing
from .storage.base import Home, Kept, Slot
from .trained import Trained, compare, within_range


@dataclass(frozen=True)
class ArrayGroup:
    """Arrays of a client that the server asks for together.

    The model is one group, and the moments of its optimizer are another. Each has a
    compressor, a feedback and a memory of its own, and may be asked for in some rounds
    only.

    Attributes
    ----------
    request : Request
        What the server asks of the group.
    layout : Layout
        Layout of the arrays that the memory may hold.
    home, context
        Where the client's memories lie.
    part : str
        Which of them is that of the group.
    """

    request: Request
    layout: Layout
    home: Home
    context: Context
    part: Kept = "memory"

    def open(self) -> AbstractContextManager[Slot]:
        """Open the memory; other requests wait until the block ends."""
        return self.home.open(self.context, self.request.fid, self.part)

    def settle(self) -> None:
        """Settle the last turn for a request whose reply carries no update."""
        with self.open() as slot:
            slot.save(protocol.settle(slot.memory, self.request, self.layout))


def go_ahead(group: ArrayGroup, received: Model, message: Message) -> Model:
    """Bring the model with which a client begins nearer to what it had trained.

    The server lacks what compression has dropped of this client's updates. Some
    feedbacks have a part of that in the client's model while it trains
    (`Feedback.begin`). Its update is the way from there, so nothing else depends on how
    far it goes ahead. Arrays without a number below zero stay so, and others in the
    range to which clients have clamped them.

    Returns
    -------
    Model
        The model of the message, which has changed.
    """
    request, feedback = group.request, feedbacks.named(group.request.feedback)
    if request.zero_step or feedback.has_share or not feedback.has_memory:
        return received
    with group.open() as slot:
        memory = protocol.settle(slot.memory, request, group.layout)
    views, model = received.views, {*received.records[0].names}
    lacking = {
        name: x
        for name, x in memory.tensors.items()
        if name in group.layout
        and name in model  # control variates are none
        and views[name].shape == x.shape
        and f"changes/{name}" not in memory.state
    }
    factor, moved = request.unit / (request.weight or 1.0), dict[str, Array]()
    for name, part in feedback.begin(lacking).items():
        array, sent = received.arrays[name], torch.from_numpy(views[name].copy("C"))
        ahead, (low, high) = sent + factor * part, range_of(views[name])
        if holds(views[name], lambda x: x >= 0.0):
            low = max(low, 0.0)
        if (low, high) != ANY:
            ahead = torch.where((ahead > low) & (ahead < high), ahead, sent)
        moved[name] = array_of([ahead.reshape(-1)], array.dtype, array.shape)
    if not moved:
        return received
    key = received.records[0].key  # whose arrays have no prefix
    message.content[key] = ArrayRecord({**message.content[key], **moved})
    return Model(dict(message.content.array_records.items()))


def take_turn(
    group: ArrayGroup,
    received: Model,
    model: Model,
    codec: ModelCodec,
    weight: float,
    weighing: Weighing | None,
) -> Reply:
    """Answer a request with what training has changed; first the memory is saved.

    Parameters
    ----------
    group : ArrayGroup
        The model's request and memory.
    received, model : Model
        The model before and after training.
    codec : ModelCodec
        Codec of the request's compressor.
    weight : float
        The client's weight, by which the changes are multiplied.
    weighing : Weighing, optional
        Finds importance weights, if a compressor needs them.

    Raises
    ------
    ProtocolError
        If the request is old or repeated, or the models do not fit.
    InputError
        If the update cannot be compressed, for instance because it is not finite.
    """
    begin, request = time.perf_counter(), group.request
    with group.open() as slot:
        memory = kept = protocol.settle(slot.memory, request, group.layout)
        trained, update = compare(received, model, request, memory.state, weight)
        if request.zero_step:  # the memory is not sent, and does not change
            request = replace(request, feedback=feedbacks.Plain.name)
            memory = replace(memory, state={})
        memory, to_send, known = with_error(memory, request, update, trained.ways)
        if weighing is not None and not request.zero_step:
            state = weighing.renew(trained, memory.state, to_send, known)
            memory = replace(memory, state=state)
        del update  # as large as the model, and to encode takes memory, too
        trained, memory, reply, changes = _encode_with_fallback(
            trained, memory, request, to_send, known, codec
        )
        memory = replace(memory, state=memory.state | trained.notes)
        exact, manifest = describe(trained, model, request)
        if codec.common is not None and not request.zero_step:
            loss = changes.loss(to_send)
            step, overall = loss.step / weight, loss.overall
            manifest = replace(manifest, step=step, overall=overall, nmse=loss.nmse)
        seconds = time.perf_counter() - begin
        slot.save(kept if request.zero_step else memory)
    return replace(reply, exact=exact, manifest=manifest, encode_seconds=seconds)


def _encode_with_fallback(
    trained: Trained,
    memory: Memory,
    request: Request,
    to_send: Tensors,
    known: Tensors,
    codec: ModelCodec,
) -> tuple[Trained, Memory, Reply, Encoded]:
    """Encode an update, and encode it again if compression has harmed an array.

    ``known`` is the part of the update that the server already has in its aggregated
    feedback state, as with EF21. Nothing can be removed from that state.
    """
    first, factor, to_send = trained.ways, trained.factor, dict(to_send)

    def encode(ways: Mapping[str, Way]) -> tuple[Memory, Reply, Encoded]:
        for name in to_send:
            if ways[name].travel == "lossless" and not known:
                to_send[name] = within_range(trained, name, to_send[name])
        return encoded(memory, request, to_send, codec, ways)

    pending, reply, changes = encode(first)
    kept = () if known else feedbacks.named(request.feedback).keys(to_send)
    residuals = {name: pending.tensors[name] for name in kept}
    decoded = cache(lambda: changes.received(trained.lossy, alone=True))

    def reconstruct(name: str) -> NDArray[Any]:
        # A residual that is stored in full precision saves decoding the payload.
        is_kept = name in residuals and residuals[name].dtype == to_send[name].dtype
        change = to_send[name] - residuals[name] if is_kept else decoded()[name]
        change = (change + known.get(name, 0.0)) / factor
        return np.asarray(trained.arrays.before[name] + change.numpy())

    def sample_residual(name: str) -> Entries | None:
        if name not in residuals:
            return None
        return sample(residuals[name].to(torch.float32).numpy()) / factor

    ways, notes = checked_up(trained.arrays, first, codec, reconstruct, sample_residual)
    if any(way.travel != first[name].travel for name, way in ways.items()):
        pending, reply, changes = encode(ways)
    trained = replace(trained, ways=ways, notes=trained.notes | notes)
    return trained, pending, reply, changes


def with_error(
    memory: Memory, request: Request, update: Tensors, ways: Mapping[str, Way] = {}
) -> tuple[Memory, dict[str, Tensor], Tensors]:
    """Add to an update the errors that are stored of its arrays.

    Gives the memory while the update is under way, what to send, and the parts that a
    server with a sum of memories already has. Errors of arrays that the update lacks
    stay in the memory. Nothing is stored of arrays that are new, or have changed their
    shape.
    """
    feedback = feedbacks.named(request.feedback)
    stored = dict(memory.tensors)
    if feedback.has_share:  # from which nothing can be taken
        ways = {}
    for key in feedback.keys(n for n, way in ways.items() if way.travel == "exact"):
        stored.pop(key, None)
    errors = dict[str, Tensor]()
    for name, value in update.items():
        keys = feedback.keys([name])
        own = {key: stored[key] for key in keys if key in stored}
        if [x.shape for x in own.values()] != [value.shape] * len(keys):
            own = feedback.init({name: value})
        errors |= own
    remembered, to_send = feedback.prepare(errors, update)
    under_way = replace(memory, tensors=stored | remembered)
    if feedback.has_share:
        return under_way, to_send, remembered
    # Should this update be lost, all that was missing before still is.
    return replace(under_way, before=memory.tensors), to_send, {}


def encoded(
    memory: Memory,
    request: Request,
    to_send: Tensors,
    codec: ModelCodec,
    ways: Mapping[str, Way] = {},
) -> tuple[Memory, Reply, Encoded]:
    """Compress what is to be sent, for a reply and as the memory's pending turn."""
    turn, rng = protocol.new_turn(), Rng(request.draws)
    lossless = [name for name in to_send if ways.get(name, CODED).travel == "lossless"]
    relative = [name for name in to_send if ways.get(name, CODED).travel == "relative"]
    changes = codec.encode(to_send, memory.state, rng, lossless, relative)
    payload, state = changes
    memory = replace(memory, state=state)
    feedback = feedbacks.named(request.feedback)
    if feedback.has_memory:
        layout = layout_of(to_send)
        memory = protocol.under_way(memory, feedback, turn, layout, changes)
    reply = Reply.to(
        request,
        base=memory.base,
        turn=turn,
        error_dropped=memory.error_dropped,
        lossy=payload,
    )
    return memory, reply, changes


def describe(
    trained: Trained, model: Model, request: Request
) -> tuple[bytes, Manifest]:
    """Encode the arrays that travel exactly, and describe all.

    Parameters
    ----------
    trained : Trained
        How the arrays travel.
    model : Model
        Arrays and records as the app has returned them.
    request : Request
        The request to answer.
    """
    sent, after, lossy = trained.arrays.sent, trained.arrays.after, trained.lossy
    exact = {n: t for n, t in trained.arrays.layout.items() if n not in lossy}
    unchanged = frozenset(
        name
        for name in exact
        if request.reads >= levels.MANIFESTS  # which names them
        and name in sent
        and np.array_equal(after[name], sent[name], equal_nan=True)
    )
    kept = {name: after[name] for name in exact if name not in unchanged}
    data, bits = encode_exact(copies_of(kept), request.reads)
    if request.reads < levels.MANIFESTS:
        return data, Manifest()
    as_sent = len(model.records) == 1 and after.keys() == sent.keys()
    new = {n: t for n, t in {**lossy, **exact}.items() if n not in sent}
    ways = trained.ways
    # Arrays keep their ranges also where they are exact in this turn.
    models = [name for name in sorted(ways) if not ways[name].is_change]
    kept_in = {n: range_of(after[n], trained.arrays.before[n]) for n in models}
    return data, Manifest(
        records=() if as_sent else model.records,
        new=new,
        unchanged=unchanged,
        ways={
            name: way
            for name, way in ways.items()
            if way.why or way.is_change or way.travel in ("exact", "ruled")
        },
        bits=bits,
        zero_step=request.zero_step,
        complex=frozenset(
            name for name in new if model.arrays[name].dtype.startswith("complex")
        ),
        ranges={name: ends for name, ends in kept_in.items() if ends != ANY},
    )
