"""Parse the downlink setting, and put compressed models into Flower's messages."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from flwr.app import Array, ArrayRecord, Message, RecordDict

from fl_lowrank import feedback as feedbacks
from fl_lowrank.defaults import AUTO, resolve_downlink_setting
from fl_lowrank.downlink.server import Downlink, ModelMessage
from fl_lowrank.downlink.standalone import MIN_MODEL_BYTES
from fl_lowrank.errors import SettingError
from fl_lowrank.flower.arrays import (
    Model,
    layout_of_views,
    tensors_to_record,
    views_of,
    wrap_bytes_in_record,
)
from fl_lowrank.flower.coalescing import unique_array_data
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.parsing.patterns import check_names
from fl_lowrank.parsing.scheduled import Scheduled, parse_scheduled
from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.costs import ArrayCost, list_uncompressed
from fl_lowrank.plan.facts import MessageFacts
from fl_lowrank.plan.rules import Reason, plan_message
from fl_lowrank.types import Compressor
from fl_lowrank.wire import protocol_versions
from fl_lowrank.wire.framing import checksum
from fl_lowrank.wire.payloads import Layout, num_bytes
from fl_lowrank.wire.requests import OWN_KEY

from ..matching import PendingRequest
from .shared_model import find_shared_model, is_same, is_same_model, list_equal_arrays
from .uplink import Uplink

#: Upper bound on the headers that a broadcast adds to an uncompressed model.
_HEADER_BYTES = 1024


def is_auto(setting: object) -> bool:
    """Whether the setting is ``"auto"``."""
    return isinstance(setting, str) and setting.strip().lower() == AUTO


def parse_setting(
    text: str | Compressor | bool | None, uplink: Uplink | None, default: str
) -> Scheduled | None:
    """Parse the downlink's compressor; return None if models are sent uncompressed.

    ``"auto"`` selects ``default`` if the uplink is lossy.

    Raises
    ------
    SettingError
        If there is no uplink. Clients then receive no requests, which the downlink
        needs.
    """
    if is_auto(text):
        text = None if uplink is None or uplink.is_lossless else default
    text = resolve_downlink_setting(text)
    codec = None if text is None else parse_scheduled(text)
    if codec is None or all(ModelCodec(text).is_lossless for text in codec.texts):
        return None
    if uplink is None:
        msg = (
            f'Compressed: downlink="{codec}" needs an uplink, since uplink=None leaves '
            'all messages untouched; use uplink="identity()"'
        )
        raise SettingError(msg)
    return codec


def create_downlink(
    codec: Scheduled | None,
    arrays: ArrayRecord,
    exact: Sequence[str],
    seed: int,
    state: Mapping[str, Any],
    *,
    auto: bool,
) -> Downlink | None:
    """Create the downlink for a run; return None if models are sent uncompressed.

    With ``"auto"``, each model that is small is sent uncompressed, and so is a resumed
    run that was uncompressed before. Raises `SettingError` like `check_codec`.
    """
    if codec is None or (auto and state and state["downlink"] is None):
        return None
    check_codec(codec, layout_of_views(views_of(arrays)), exact)
    return Downlink(codec, tuple(exact), seed, MIN_MODEL_BYTES if auto else 0)


def check_codec(codec: Scheduled, layout: Layout, exact: Sequence[str]) -> None:
    """Reject compressors with which the reference could not track the global model.

    Raises
    ------
    SettingError
        If the distance to the reference could grow, or if a compressor needs importance
        weights, which only clients can compute.
    """
    check_names(layout, rules={"downlink": codec})
    lossy, _ = split_lossy_and_exact(layout, exact)
    for text in codec.texts:
        model_codec = ModelCodec(text)
        for group in model_codec.groups(lossy):
            what = f"{group.compressor}, which {group.names[0]!r} would use"
            guarantee = group.compressor.guarantee(group.layout.shape)
            reason = feedbacks.EF21().refusal(guarantee)
            if reason is not None:
                msg = f"Compressed: the downlink cannot use {what}: {reason}"
                raise SettingError(msg)
        if model_codec.importance(lossy):
            msg = (
                f"Compressed: the downlink cannot use {text}: the server has no "
                "data from which to compute importance weights; use topk"
            )
            raise SettingError(msg)


def compress_messages(
    downlink: Downlink,
    messages: Mapping[str, Message],
    asked: Mapping[str, PendingRequest],
    number: int,
    num_nodes: int,
    *,
    savings: int,
    shared: Collection[str] | None,
    fallback: Cause | None,
) -> dict[str, Sequence[ArrayCost]]:
    """Replace the model in each message by what its client needs to reconstruct it.

    The reference follows the *shared model*: the arrays that more than half of the
    messages contain. All other arrays are sent as own models. Returns the costs of each
    client's arrays.

    Parameters
    ----------
    downlink : Downlink
        Tracks the reference of each client.
    messages, asked : mapping
        The messages and their pending requests, by client key. Each compressed message
        gets a new content object.
    savings : int
        The bytes that the downlink has saved so far. A client without a reference may
        need more bytes than the model has, and gets them only out of these savings.
    shared : collection of str, optional
        The names of the shared model's arrays, if most clients are not in ``messages``.
    fallback : Cause, optional
        Why all clients must get their models exactly, if they must.
    number, num_nodes
        See `Downlink.send`.
    """
    costs, able = dict[str, Sequence[ArrayCost]](), dict[str, PendingRequest]()
    for client in messages:
        request = asked[client]
        downlink.withdraw_message(client)
        is_small = num_bytes(request.sent.layout) < downlink.min_bytes
        is_old = request.reads.protocol_version < protocol_versions.SEVERAL_RECORDS
        if is_old and len(request.sent.records) != 1:
            costs[client] = list_uncompressed(request.sent.sizes, Cause.OLD_CLIENT)
        elif reason := plan_message(MessageFacts(is_small=is_small)):
            costs[client] = list_uncompressed(request.sent.sizes, reason)
        else:
            able[client] = request
    model = find_shared_model([asked[client].sent for client in messages], shared)
    parts, reason = _encode_shared(downlink, model, able, number, num_nodes, fallback)
    bypass = fallback or (reason if reason is Reason.OFF else None)
    encoded = dict[str, _Encoded]()
    for client, request in able.items():
        part, plain = parts.get(client, _Encoded(ArrayRecord(), ())), request.sent
        if client in parts and is_same_model(plain, model):
            encoded[client] = part
        elif why := bypass or _find_own_model_obstacle(request):
            costs[client] = _list_plain_costs(downlink, client, plain, why)
        else:
            names = _list_shared(request, model if client in parts else None)
            data, more = downlink.send_own(client, plain, names, reason)
            record = ArrayRecord({**part.record, **wrap_bytes_in_record(data, OWN_KEY)})
            used = (
                c._replace(dense_bytes=c.dense_bytes * (c.name in names))
                for c in part.costs
            )
            encoded[client] = _Encoded(record, [*used, *more])
    models = {id(request.sent): request.sent for request in able.values()}
    limits = {i: _measure_size(m.arrays) + _HEADER_BYTES for i, m in models.items()}
    excess = {
        client: _measure_size(record) - limits[id(able[client].sent)]
        for client, (record, _) in encoded.items()
    }
    savings += sum(max(-size, 0) for size in excess.values())
    for client, (record, own) in encoded.items():
        plain = able[client].sent
        if excess[client] > max(savings, 0):
            costs[client] = _list_plain_costs(
                downlink, client, plain, Cause.WHOLE_MODEL
            )
            continue
        savings -= max(excess[client], 0)
        first, *others = (r.key for r in plain.records)
        contents = {
            k: r for k, r in messages[client].content.items() if k not in others
        }
        messages[client].content = RecordDict(contents | {first: record})
        costs[client] = own
    return costs


class _Encoded(NamedTuple):
    """What replaces a client's model, and the costs of its arrays."""

    record: ArrayRecord
    costs: Sequence[ArrayCost]


def _encode_shared(
    downlink: Downlink,
    model: Model | None,
    asked: Mapping[str, PendingRequest],
    number: int,
    num_nodes: int,
    fallback: Cause | None,
) -> tuple[dict[str, _Encoded], Reason]:
    """Encode the shared model for the clients that use it, and why others do not."""
    reads = {c: a.reads for c, a in asked.items() if _list_shared(a, model)}
    if model is None or not reads:
        return {}, Reason.OWN_MODEL
    if reason := downlink.plan_model(model, _hash_of(model)):
        return {}, reason
    sent = downlink.send(
        model,
        max(number, 0),
        {client: own.protocol_version for client, own in reads.items()},
        num_nodes,
        {client: own.initial for client, own in reads.items()},
        is_lossless=fallback is not None,
    )
    distinct = {id(content): content for content in sent}  # most clients share one
    packed = {i: _pack(content, model, fallback) for i, content in distinct.items()}
    pairs = zip(reads, sent, strict=True)
    return {client: packed[id(content)] for client, content in pairs}, Reason.OWN_MODEL


def _find_own_model_obstacle(request: PendingRequest) -> Cause | None:
    """Return why a model cannot be sent as an own model, or None if it can."""
    if num_bytes(request.sent.layout) < MIN_MODEL_BYTES:
        return Cause.SMALL_OWN_MODEL
    is_old = request.reads.protocol_version < protocol_versions.CORRECTIONS
    return Cause.OLD_CLIENT if is_old else None


def _list_shared(request: PendingRequest, shared: Model | None) -> Collection[str]:
    """Return a client's arrays that it should get from the shared model."""
    if shared is None:
        return ()
    if is_same_model(request.sent, shared):
        return shared.arrays.keys()
    if _find_own_model_obstacle(request):
        return ()
    names = list_equal_arrays(request.sent, shared)
    is_worthwhile = 2 * sum(shared.sizes[name] for name in names) > shared.num_bytes
    return frozenset(names if is_worthwhile else ())


def _list_plain_costs(
    downlink: Downlink, client: str, model: Model, reason: Reason | Cause
) -> list[ArrayCost]:
    """Withdraw a client's message, and return the costs of the uncompressed model.

    Arrays that would be lossless anyway keep their reasons.
    """
    downlink.withdraw_message(client)
    plans = {} if downlink.current.is_lossless else downlink.current.plans
    return [
        cost.with_reason(plans[cost.name].reason)
        if cost.name in plans and not plans[cost.name].is_lossy
        else cost
        for cost in list_uncompressed(model.sizes, reason)
    ]


def _pack(content: ModelMessage, model: Model, fallback: Cause | None) -> _Encoded:
    whole = content.uncompressed_arrays
    like = ArrayRecord({n: array for n, array in model.arrays.items() if n in whole})
    plain = tensors_to_record(whole, like)
    record = ArrayRecord({**plain, **wrap_bytes_in_record(content.data)})
    # An exact model may be sent again after the fallback has ended.
    cause = fallback or Cause.CLIENTS_FAILED
    costs = [
        c.with_reason(cause) if c.reason is cause.reason else c for c in content.costs
    ]
    return _Encoded(record, costs)


def _measure_size(arrays: Mapping[str, Array]) -> int:
    return sum(map(len, unique_array_data(arrays)))


def _hash_of(model: Model) -> int:
    """Return a nonzero 64-bit hash of a model."""
    digest = hashlib.blake2b(repr(model.records).encode(), digest_size=8)
    is_large = model.num_bytes > 1 << 14  # CRC-32 is five times as fast as BLAKE2b
    for array in model.arrays.values():
        digest.update(repr((array.dtype, array.shape)).encode())
        digest.update(checksum(array.data) if is_large else array.data)
    return int.from_bytes(digest.digest(), "little") or 1


def shared_array_record(messages: Sequence[Message]) -> ArrayRecord | None:
    """Return the ArrayRecord if every message has just one, and all are equal."""
    records = [list(message.content.array_records.values()) for message in messages]
    first, *_ = records[0]
    is_one = all(len(own) == 1 and is_same(own[0], first) for own in records)
    return first if is_one else None
