"""The client's update pipeline, from the trained model to the compressed reply.

`compress_update` runs all steps for the model. Optimizer moments are a second
`ArrayGroup`, for which `moment_exchange` runs a subset of the same steps.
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
from fl_lowrank.feedback_state import client as protocol
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.flower.arrays import Model, build_array, copy_to_tensors
from fl_lowrank.model.array_kinds import all_entries_satisfy
from fl_lowrank.model.codec import Layout, ModelCodec, layout_of
from fl_lowrank.model.encoding import Encoded
from fl_lowrank.model.encoding_policy import validate_uplink_reconstruction
from fl_lowrank.model.exact_coding import encode_exact
from fl_lowrank.model.ranges import UNBOUNDED, detect_clamp_range
from fl_lowrank.rng import Rng
from fl_lowrank.sampling import Entries, sample_entries
from fl_lowrank.wire import protocol_versions
from fl_lowrank.wire.array_encoding import CODED, ArrayEncoding
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.requests import Reply, Request

from .importance import ImportanceUpdater
from .model_delta import TrainingResult, compute_update, drop_residual_if_negative
from .storage.base import Home, Slot, StateKind


@dataclass(frozen=True)
class ArrayGroup:
    """Arrays of a client that the server requests together.

    The model is one group, and the optimizer's moments are another. Each group has its
    own compressor, error-feedback method and state, and need not be requested in every
    round.

    Attributes
    ----------
    request : Request
        The server's request for the group.
    layout : Layout
        Layout of the arrays that the state may hold.
    home, context
        Storage backend of the client's state, and the client's Context.
    part : str
        Which part of the stored state belongs to the group.
    """

    request: Request
    layout: Layout
    home: Home
    context: Context
    part: StateKind = "memory"

    def open_state(self) -> AbstractContextManager[Slot]:
        """Open and lock the group's state; other requests wait for the lock."""
        return self.home.open(self.context, self.request.fid, self.part)

    def commit_or_roll_back(self) -> None:
        """Commit or roll back the pending update, when no new update is sent."""
        with self.open_state() as slot:
            slot.save(
                protocol.commit_or_roll_back(slot.memory, self.request, self.layout)
            )


def apply_step_ahead(group: ArrayGroup, received: Model, message: Message) -> Model:
    """Apply step-ahead error feedback to the received model, before local training.

    Adds the fraction ``ahead`` of the client's residual (`Feedback.begin`), and
    modifies ``message`` in place. The update is later measured from this shifted model,
    so no other step depends on the fraction. Non-negative arrays stay non-negative, and
    clamped arrays stay in their range.

    Returns
    -------
    Model
        The model that the message now holds; ``received`` itself if nothing was added.
    """
    request, feedback = group.request, feedbacks.named(group.request.feedback)
    if request.zero_step or feedback.has_share or not feedback.has_memory:
        return received
    with group.open_state() as slot:
        memory = protocol.commit_or_roll_back(slot.memory, request, group.layout)
    views, model = received.views, {*received.records[0].names}
    residuals = {
        name: x
        for name, x in memory.tensors.items()
        if name in group.layout
        and name in model  # not in other records, such as control variates
        and views[name].shape == x.shape
        and f"changes/{name}" not in memory.state
    }
    factor, moved = request.unit / (request.weight or 1.0), dict[str, Array]()
    for name, part in feedback.begin(residuals).items():
        array, sent = received.arrays[name], torch.from_numpy(views[name].copy("C"))
        ahead, (low, high) = sent + factor * part, detect_clamp_range(views[name])
        if all_entries_satisfy(views[name], lambda x: x >= 0.0):
            low = max(low, 0.0)
        if (low, high) != UNBOUNDED:
            ahead = torch.where((ahead > low) & (ahead < high), ahead, sent)
        moved[name] = build_array([ahead.reshape(-1)], array.dtype, array.shape)
    if not moved:
        return received
    key = received.records[0].key  # the record whose arrays have no prefix
    message.content[key] = ArrayRecord({**message.content[key], **moved})
    return Model(dict(message.content.array_records.items()))


def compress_update(
    group: ArrayGroup,
    received: Model,
    model: Model,
    codec: ModelCodec,
    weight: float,
    weighing: ImportanceUpdater | None,
) -> Reply:
    """Compute the update, add the residual, encode the sum, and save the state.

    Parameters
    ----------
    group : ArrayGroup
        The model's request and state.
    received, model : Model
        The model before and after training.
    codec : ModelCodec
        Codec of the request's compressor.
    weight : float
        The client's weight, by which the update is multiplied.
    weighing : ImportanceUpdater, optional
        Refreshes the importance weights, if a compressor needs them.

    Raises
    ------
    ProtocolError
        If the request is outdated or repeated, or the two models do not match.
    InputError
        If the update cannot be compressed, for instance because it is not finite.
    """
    begin, request = time.perf_counter(), group.request
    with group.open_state() as slot:
        memory = kept = protocol.commit_or_roll_back(slot.memory, request, group.layout)
        trained, update = compute_update(received, model, request, memory.state, weight)
        if request.zero_step:  # learning rate 0: the residual is not sent or changed
            request = replace(request, feedback=feedbacks.Plain.name)
            memory = replace(memory, state={})
        memory, to_send, known = add_residual(
            memory, request, update, trained.encodings
        )
        if weighing is not None and not request.zero_step:
            state = weighing.refresh_weights(trained, memory.state, to_send, known)
            memory = replace(memory, state=state)
        del update  # free a model's worth of RAM before encoding
        trained, memory, reply, changes = _encode_with_fallback(
            trained, memory, request, to_send, known, codec
        )
        memory = replace(memory, state=memory.state | trained.findings)
        exact, manifest = encode_exact_and_manifest(trained, model, request)
        if codec.common is not None and not request.zero_step:
            loss = changes.measure_distortion(to_send)
            step, overall = loss.step / weight, loss.overall
            manifest = replace(manifest, step=step, overall=overall, nmse=loss.nmse)
        seconds = time.perf_counter() - begin
        slot.save(kept if request.zero_step else memory)
    return replace(reply, exact=exact, manifest=manifest, encode_seconds=seconds)


def _encode_with_fallback(
    trained: TrainingResult,
    memory: ClientState,
    request: Request,
    to_send: Tensors,
    known: Tensors,
    codec: ModelCodec,
) -> tuple[TrainingResult, ClientState, Reply, Encoded]:
    """Encode an update, and encode it again if compression has harmed an array.

    ``known`` is the part of the update that the server already has in its aggregated
    feedback state, as with EF21. Nothing can be removed from that state.
    """
    first, factor, to_send = trained.encodings, trained.factor, dict(to_send)

    def encode(
        encodings: Mapping[str, ArrayEncoding],
    ) -> tuple[ClientState, Reply, Encoded]:
        for name in to_send:
            if encodings[name].mode == "lossless" and not known:
                to_send[name] = drop_residual_if_negative(trained, name, to_send[name])
        return encode_update(memory, request, to_send, codec, encodings)

    pending, reply, changes = encode(first)
    kept = () if known else feedbacks.named(request.feedback).keys(to_send)
    residuals = {name: pending.tensors[name] for name in kept}
    decoded = cache(lambda: changes.reconstruct(trained.lossy, alone=True))

    def reconstruct(name: str) -> NDArray[Any]:
        # A residual that is stored in full precision saves decoding the payload.
        is_kept = name in residuals and residuals[name].dtype == to_send[name].dtype
        change = to_send[name] - residuals[name] if is_kept else decoded()[name]
        change = (change + known.get(name, 0.0)) / factor
        return np.asarray(trained.arrays.before[name] + change.numpy())

    def sample_residual(name: str) -> Entries | None:
        if name not in residuals:
            return None
        return sample_entries(residuals[name].to(torch.float32).numpy()) / factor

    encodings, notes = validate_uplink_reconstruction(
        trained.arrays, first, codec, reconstruct, sample_residual
    )
    if any(encoding.mode != first[name].mode for name, encoding in encodings.items()):
        pending, reply, changes = encode(encodings)
    trained = replace(trained, encodings=encodings, findings=trained.findings | notes)
    return trained, pending, reply, changes


def add_residual(
    memory: ClientState,
    request: Request,
    update: Tensors,
    encodings: Mapping[str, ArrayEncoding] = {},
) -> tuple[ClientState, dict[str, Tensor], Tensors]:
    """Add the stored residuals to an update.

    Returns the state while the update is in flight, the tensors to compress, and the
    part of the update that the server already has in its aggregated feedback state.
    Residuals of arrays that the update omits stay in the state. An array that is new or
    has changed its shape starts from zero.
    """
    feedback = feedbacks.named(request.feedback)
    stored = dict(memory.tensors)
    if feedback.has_share:  # nothing can be removed from an aggregated state
        encodings = {}
    for key in feedback.keys(
        n for n, encoding in encodings.items() if encoding.mode == "exact"
    ):
        stored.pop(key, None)
    errors = dict[str, Tensor]()
    for name, value in update.items():
        keys = feedback.keys([name])
        own = {key: stored[key] for key in keys if key in stored}
        if [x.shape for x in own.values()] != [value.shape] * len(keys):
            own = feedback.init({name: value})
        errors |= own
    remembered, to_send = feedback.prepare(errors, update)
    pending_state = replace(memory, tensors=stored | remembered)
    if feedback.has_share:
        return pending_state, to_send, remembered
    # If this update is lost, the previous residuals are restored.
    return replace(pending_state, before=memory.tensors), to_send, {}


def encode_update(
    memory: ClientState,
    request: Request,
    to_send: Tensors,
    codec: ModelCodec,
    encodings: Mapping[str, ArrayEncoding] = {},
) -> tuple[ClientState, Reply, Encoded]:
    """Compress the tensors into a reply, and record the update as pending."""
    turn, rng = protocol.new_update_id(), Rng(request.draws)
    lossless = [
        name for name in to_send if encodings.get(name, CODED).mode == "lossless"
    ]
    relative = [
        name for name in to_send if encodings.get(name, CODED).mode == "relative"
    ]
    changes = codec.encode(to_send, memory.state, rng, lossless, relative)
    payload, state = changes
    memory = replace(memory, state=state)
    feedback = feedbacks.named(request.feedback)
    if feedback.has_memory:
        layout = layout_of(to_send)
        memory = protocol.mark_pending(memory, feedback, turn, layout, changes)
    reply = Reply.to(
        request,
        base=memory.base,
        turn=turn,
        error_dropped=memory.error_dropped,
        lossy=payload,
    )
    return memory, reply, changes


def encode_exact_and_manifest(
    trained: TrainingResult, model: Model, request: Request
) -> tuple[bytes, Manifest]:
    """Encode the exact arrays, and build the manifest of all arrays.

    Parameters
    ----------
    trained : TrainingResult
        The trained arrays and their encodings.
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
        if request.reads >= protocol_versions.MANIFESTS  # only a manifest can list them
        and name in sent
        and np.array_equal(after[name], sent[name], equal_nan=True)
    )
    kept = {name: after[name] for name in exact if name not in unchanged}
    data, bits = encode_exact(copy_to_tensors(kept), request.reads)
    if request.reads < protocol_versions.MANIFESTS:
        return data, Manifest()
    as_sent = len(model.records) == 1 and after.keys() == sent.keys()
    new = {n: t for n, t in {**lossy, **exact}.items() if n not in sent}
    encodings = trained.encodings
    # Report ranges even for arrays that are sent exactly in this update.
    models = [name for name in sorted(encodings) if not encodings[name].is_delta]
    kept_in = {
        n: detect_clamp_range(after[n], trained.arrays.before[n]) for n in models
    }
    return data, Manifest(
        records=() if as_sent else model.records,
        new=new,
        unchanged=unchanged,
        ways={
            name: encoding
            for name, encoding in encodings.items()
            if encoding.why or encoding.is_delta or encoding.mode in ("exact", "ruled")
        },
        bits=bits,
        zero_step=request.zero_step,
        complex=frozenset(
            name for name in new if model.arrays[name].dtype.startswith("complex")
        ),
        ranges={name: ends for name, ends in kept_in.items() if ends != UNBOUNDED},
    )
