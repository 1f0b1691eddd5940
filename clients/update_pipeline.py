"""The client's update pipeline, from the trained model to the compressed reply.

`compress_update` runs all steps for the model. Optimizer moments are a second
`ArrayGroup`, for which `moment_exchange` runs a subset of the same steps.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from copy import copy
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Context, Message
from numpy.typing import NDArray
from torch import Tensor

from fl_lowrank import feedback as feedbacks
from fl_lowrank.compat import servers
from fl_lowrank.compat.plans import convert_findings
from fl_lowrank.compressors import Waterfill
from fl_lowrank.compressors.quantization.sparse_dithering import MIN_ERROR
from fl_lowrank.feedback import Feedback, Tensors
from fl_lowrank.feedback_state import client as protocol
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.flower.arrays import Model, build_array, copy_to_tensors
from fl_lowrank.flower.coalescing import NPY_HEADER_BYTES
from fl_lowrank.model.codec import Layout, ModelCodec, layout_of
from fl_lowrank.model.encoding import Encoded
from fl_lowrank.model.exact_arrays import encode_exact, is_exact
from fl_lowrank.model.lazy import (
    Source,
    TensorStore,
    from_sources,
    merge,
    select,
    spill,
)
from fl_lowrank.model.ranges import UNBOUNDED, detect_clamp_range
from fl_lowrank.plan.findings import (
    Findings,
    pack_findings,
    select_valid,
    unpack_findings,
)
from fl_lowrank.plan.rules import ArrayPlan, Mode, Reason
from fl_lowrank.plan.values import (
    MAX_MODEL_NMSE,
    all_entries_satisfy,
    compute_finer_nmse,
    compute_squared_norm,
    is_negligible,
)
from fl_lowrank.rng import Rng
from fl_lowrank.sampling import Entries, sample_entries
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.requests import Reply, Request

from .importance import ImportanceUpdater
from .model_delta import (
    TrainingResult,
    compute_update,
    drop_residual_if_negative,
    has_request_layout,
    measure_norms,
)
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
        return self.home.open(self.context, self.request.run_id, self.part)

    def commit_or_roll_back(self) -> None:
        """Commit or roll back the pending update, when no new update is sent."""
        with self.open_state() as slot:
            slot.save(
                protocol.commit_or_roll_back(slot.memory, self.request, self.layout)
            )


def _recall_findings(
    client_state: ClientState, received: Model, request: Request
) -> tuple[ClientState, Findings]:
    """Return the state and its findings, without those about arrays that have moved.

    If an index now names another array, its residual belongs to that array too.
    """
    stored = unpack_findings(client_state.findings)
    stored = stored or convert_findings(client_state.state, received, request)
    valid, feedback = (
        select_valid(stored, received.identities),
        feedbacks.named(request.feedback),
    )
    moved = (stored.keys() & received.identities.keys()) - valid.keys()
    if moved and not feedback.has_share:
        client_state = replace(
            client_state, tensors=_drop_residuals(client_state.tensors, feedback, moved)
        )
    return client_state, valid


def apply_step_ahead(group: ArrayGroup, received: Model, message: Message) -> bool:
    """Apply step-ahead error feedback to the received model, before local training.

    Adds the fraction ``ahead`` of the client's residual (`Feedback.begin`), and
    modifies ``received`` and ``message`` in place, one array at a time. The update is
    later measured from this shifted model, so no other step depends on the fraction.

    Returns
    -------
    bool
        Whether anything was added.
    """
    request, feedback = group.request, feedbacks.named(group.request.feedback)
    if request.zero_step or feedback.has_share or not feedback.has_memory:
        return False
    own, record = received.records[0], None  # the record whose arrays have no prefix
    factor, names = request.unit / (request.weight or 1.0), {*own.names}
    with group.open_state() as slot:  # nothing is saved until training has succeeded
        client_state = protocol.commit_or_roll_back(slot.memory, request, group.layout)
        client_state, last = _recall_findings(client_state, received, request)
        for name, t in layout_of(client_state.tensors).items():
            if (
                name not in group.layout
                or name not in names  # in another record, as control variates are
                or received.layout[name].shape != t.shape
                or (name in last and last[name].is_delta)
            ):
                continue
            for part in feedback.begin({name: client_state.tensors[name]}).values():
                if record is None:  # a copy, since other messages may share the record
                    record = ArrayRecord({**message.content[own.key]})
                    message.content[own.key] = record
                record[name] = _shift_array(received, name, factor * part)
                received.replace_values(name, record[name])
    return record is not None


def _shift_array(model: Model, name: str, shift: Tensor) -> Array:
    """Add to an array; a non-negative or clamped array stays in its range."""
    array, view = model.arrays[name], model.views[name]
    sent, (low, high) = torch.from_numpy(view.copy("C")), detect_clamp_range(view)
    ahead = sent + shift
    if all_entries_satisfy(view, lambda x: x >= 0.0):
        low = max(low, 0.0)
    if (low, high) != UNBOUNDED:
        ahead = torch.where((ahead > low) & (ahead < high), ahead, sent)
    return build_array([ahead.reshape(-1)], array.dtype, array.shape)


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
        client_state = kept = protocol.commit_or_roll_back(
            slot.memory, request, group.layout
        )
        client_state, last = _recall_findings(client_state, received, request)
        trained, update = compute_update(
            received, model, request, last, weight, client_state.tensors.keys()
        )
        norms = None if request.is_from_older_server else measure_norms(trained, update)
        if request.zero_step:  # learning rate 0: the residual is not sent or changed
            request = replace(request, feedback=feedbacks.Plain.name)
            client_state = replace(client_state, state={})
        client_state, to_send, known = add_residual(
            client_state, request, update, trained.plans
        )
        if weighing is not None and not request.zero_step:
            state = weighing.refresh_weights(
                trained, client_state.state, to_send, known
            )
            client_state = replace(client_state, state=state)
        client_state, reply, changes = _encode_and_review(
            trained, client_state, request, to_send, known, codec
        )
        findings = pack_findings(trained.planner.collect_findings())
        client_state = replace(client_state, findings=findings)
        reply = complete_reply(replace(reply, norms=norms), trained, model, request)
        if codec.shared_compressor is not None and not request.zero_step:
            loss = changes.measure_distortion()
            step, overall = loss.step / weight, loss.overall
            manifest = replace(
                reply.manifest, step=step, overall=overall, nmse=loss.nmse
            )
            reply = replace(reply, manifest=manifest)
        seconds = time.perf_counter() - begin
        slot.save(kept if request.zero_step else client_state)
    return replace(reply, encode_seconds=seconds)


def _encode_and_review(
    trained: TrainingResult,
    client_state: ClientState,
    request: Request,
    to_send: Tensors,
    known: Tensors,
    codec: ModelCodec,
) -> tuple[ClientState, Reply, Encoded]:
    """Encode an update, plan again with the result, and encode again if a plan changes.

    ``known`` is the part of the update that the server already has in its aggregated
    feedback state, as with EF21. Nothing can be removed from that state.
    """
    first, factor, lossy = dict(trained.plans), trained.factor, trained.lossy
    feedback, settings = feedbacks.named(request.feedback), trained.planner.settings

    def encode() -> tuple[ClientState, Reply, Encoded]:
        nonlocal to_send
        for name in () if known else to_send:
            if trained.plans[name].mode is Mode.LOSSLESS:
                x = to_send[name]
                if (safe := drop_residual_if_negative(trained, name, x)) is not x:
                    to_send = merge(to_send, {name: safe})
        return encode_update(client_state, request, to_send, codec, trained.plans)

    pending, reply, changes = encode()
    residuals = select(pending.tensors, () if known else feedback.keys(to_send))
    decoded = cache(lambda: spill(lossy, changes.iter_tensors(lossy, alone=True)))

    def compute_error(name: str) -> Tensor:
        # A residual that is stored in full precision saves decoding the payload.
        if name in residuals and (x := residuals[name]).dtype == lossy[name].dtype:
            return x
        return to_send[name] - decoded()[name]

    def decode(name: str) -> NDArray[Any]:
        change = (to_send[name] - compute_error(name) + known.get(name, 0.0)) / factor
        return np.asarray(trained.arrays.before[name] + change.numpy())

    def sample_error(name: str) -> Entries | None:
        if name not in residuals:
            return None
        return sample_entries(residuals[name].to(torch.float32).numpy()) / factor

    finer = None
    if settings.has_error_target:
        finer = _find_finer_compressor(trained, to_send, changes, compute_error)
    plain_size = sum(trained.arrays.after[n].nbytes + NPY_HEADER_BYTES for n in to_send)
    may_leave = settings.allows_exact and not settings.keeps_updates
    trained.planner.review(
        decode,
        sample_error,
        exceeds_error_limit=finer is not None,
        exceeds_plain_size=may_leave and 0 < plain_size < len(reply.lossy),
    )
    if finer is None and all(p.mode is first[n].mode for n, p in trained.plans.items()):
        return pending, reply, changes
    if finer is not None:
        codec = copy(codec)
        codec.server_compressor, codec.size_factor = finer, 0.0
    exact = to_send.keys() - trained.lossy.keys()
    to_send = select(to_send, (name for name in to_send if name not in exact))
    client_state = replace(
        client_state, tensors=_drop_residuals(client_state.tensors, feedback, exact)
    )
    return encode()


def _find_finer_compressor(
    trained: TrainingResult,
    to_send: Tensors,
    changes: Encoded,
    compute_error: Callable[[str], Tensor],
) -> Waterfill | None:
    """Return a compressor that keeps the error small relative to the model.

    Returns None if the error is small enough already, or if the model is zero.
    """
    reasons = Reason.DEFAULT, Reason.DELTA
    names = [name for name in to_send if trained.plans[name].reason in reasons]
    model = [trained.arrays.before[name] for name in names]
    if is_negligible(changes.squared_norm / trained.factor**2, model):
        return None
    size = compute_squared_norm(model)
    size *= trained.factor**2
    error = compute_squared_norm(compute_error(name).numpy() for name in names)
    if not 0.0 < MAX_MODEL_NMSE * size < error:
        return None
    signal = compute_squared_norm(to_send[name].numpy() for name in names)
    return Waterfill(
        nmse=max(compute_finer_nmse(error / size, signal / size), MIN_ERROR)
    )


def _drop_residuals(
    stored: Tensors, feedback: Feedback, names: Iterable[str]
) -> Tensors:
    """Return the stored tensors without those of the named arrays."""
    dropped = {*feedback.keys(names)}
    return select(stored, (key for key in stored if key not in dropped))


def add_residual(
    client_state: ClientState,
    request: Request,
    update: Tensors,
    plans: Mapping[str, ArrayPlan] = {},
) -> tuple[ClientState, Tensors, Tensors]:
    """Add the stored residuals to an update.

    Returns the state while the update is in flight, the tensors to compress, and the
    part of the update that the server already has in its aggregated feedback state.
    Residuals of arrays that the update omits stay in the state. An array that is new or
    has changed its shape starts from zero.
    """
    feedback = feedbacks.named(request.feedback)
    # Nothing can be removed from an aggregated feedback state.
    exact = (
        n for n, p in plans.items() if p.mode is Mode.EXACT and not feedback.has_share
    )
    stored = _drop_residuals(client_state.tensors, feedback, exact)
    shapes = {key: t.shape for key, t in layout_of(stored).items()}
    store = TensorStore(layout_of(update))
    sources, kept, backups = (dict[str, Source]() for _ in range(3))
    for name, value in update.items():
        keys = feedback.keys([name])
        fits = all(shapes.get(key) == value.shape for key in keys)
        own = {k: stored[k] for k in keys} if fits else feedback.init({name: value})
        state, sent = feedback.prepare(own, {name: value})
        sources[name] = store.add(sent[name])
        for key, x in state.items():
            kept[key] = sources[name] if x is sent[name] else store.add(x)
        for key in (slot + name for slot in feedback.residual_slots):
            backups[protocol.ROLLBACK + key] = store.add(own[key])
    to_send = from_sources(sources)
    remembered = select(from_sources(kept), feedback.keys(update))
    tensors = merge(stored, remembered, from_sources(backups))
    pending_state = replace(client_state, tensors=tensors)
    if feedback.has_share:
        return pending_state, to_send, remembered
    # If this update is lost, the previous residuals are restored.
    return replace(pending_state, before=client_state.tensors), to_send, {}


def encode_update(
    client_state: ClientState,
    request: Request,
    to_send: Tensors,
    codec: ModelCodec,
    plans: Mapping[str, ArrayPlan] = {},
) -> tuple[ClientState, Reply, Encoded]:
    """Compress the tensors into a reply, and record the update as pending."""
    update_id, rng = protocol.new_update_id(), Rng(request.seed)
    lossless, relative = (
        [name for name in to_send if name in plans and plans[name].mode is mode]
        for mode in (Mode.LOSSLESS, Mode.RELATIVE)
    )
    changes = codec.encode(to_send, client_state.state, rng, lossless, relative)
    payload, state = changes
    client_state = replace(client_state, state=state)
    feedback = feedbacks.named(request.feedback)
    if feedback.has_memory:
        layout = layout_of(to_send)
        client_state = protocol.mark_pending(
            client_state, feedback, update_id, layout, changes
        )
    reply = Reply.to(
        request,
        base=client_state.base,
        update_id=update_id,
        error_dropped=client_state.error_dropped,
        lossy=payload,
    )
    return client_state, reply, changes


def complete_reply(
    reply: Reply, trained: TrainingResult, model: Model, request: Request
) -> Reply:
    """Add the encoded exact arrays, and the manifest of all arrays, to a reply.

    Parameters
    ----------
    reply : Reply
        The reply, with the compressed update if there is one.
    trained : TrainingResult
        The trained arrays and their plans.
    model : Model
        Arrays and records as the app has returned them.
    request : Request
        The request to answer.
    """
    arrays, lossy = trained.arrays, trained.lossy
    before, after = arrays.before, arrays.after
    exact = {n: t for n, t in trained.layout.items() if n not in lossy}
    unchanged = frozenset(
        name
        for name in exact
        if name in arrays.matched
        and np.array_equal(after[name], before[name], equal_nan=True)
    )
    kept = {name: after[name] for name in exact if name not in unchanged}
    data, bits = encode_exact(copy_to_tensors(kept), request.protocol_version)
    new = {n: t for n, t in {**lossy, **exact}.items() if n not in arrays.matched}
    # Report ranges even for arrays that are sent exactly in this update.
    ranges = {
        name: detect_clamp_range(after[name], before[name])
        for name in sorted(trained.planner.list_models())
    }
    is_listed = not has_request_layout(arrays, trained.renamed, model)
    manifest = Manifest(
        records=model.records if is_listed else (),
        new=new,
        unchanged=unchanged,
        plans=trained.planner.list_unexpected(),
        bits=bits,
        zero_step=request.zero_step,
        complex=frozenset(
            flat
            for name, array in model.arrays.items()
            if (flat := trained.renamed.get(name, name)) in new
            and array.dtype.startswith("complex")
        ),
        ranges={name: ends for name, ends in ranges.items() if ends != UNBOUNDED},
        ruled=frozenset(n for n, t in lossy.items() if is_exact(n, t.dtype)),
        renamed=trained.renamed,
    )
    reply = replace(reply, exact=data, manifest=manifest)
    if request.is_from_older_server:
        return servers.downgrade_reply(reply, {n: after[n] for n in exact}, request)
    return reply
