"""Parse the downlink setting, and put compressed models into Flower's messages."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

from flwr.app import Array, ArrayRecord, Message, RecordDict

from fl_lowrank import feedback as feedbacks
from fl_lowrank.defaults import AUTO, resolve_downlink_setting
from fl_lowrank.downlink.reference_model import MIN_MODEL_BYTES
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.errors import SettingError
from fl_lowrank.flower.arrays import (
    Model,
    copy_to_tensors,
    layout_of_views,
    tensors_to_record,
    views_of,
    wrap_bytes_in_record,
)
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.exact_arrays import explicitly_matched, split_lossy_and_exact
from fl_lowrank.parsing.patterns import check_names
from fl_lowrank.parsing.scheduled import Scheduled, parse_scheduled
from fl_lowrank.types import Compressor
from fl_lowrank.wire import protocol_versions
from fl_lowrank.wire.payloads import Layout, num_bytes

from ..advice import Advice
from ..matching import PendingRequest
from .model_cache import ClientModelCache
from .uplink import Uplink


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

    With ``"auto"``, small models stay uncompressed, and so does a resumed run that was
    uncompressed before. Raises `SettingError` like `check_codec`.
    """
    if codec is None:
        return None
    layout = layout_of_views(views_of(arrays))
    if auto:
        was_uncompressed = bool(state) and state.get("downlink") is None
        if was_uncompressed or num_bytes(layout) < MIN_MODEL_BYTES:
            return None
    check_codec(codec, layout, exact)
    return Downlink(codec, tuple(exact), seed)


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
    advice: Advice,
    *,
    whole: bool,
) -> None:
    """Replace the model in each message by what its client needs to reconstruct it.

    Only the model that more than half of the messages contain is compressed. Other
    models are sent unchanged.

    Parameters
    ----------
    downlink : Downlink
        Tracks the reference of each client.
    messages, asked : mapping
        The messages and their pending requests, by client key. Each compressed message
        gets a new content object.
    number, num_nodes
        See `Downlink.send`.
    advice : Advice
        Logs why models are sent uncompressed.
    whole : bool
        Whether the model must be sent losslessly.
    """
    model = _majority_model([asked[client].sent for client in messages])
    if model is None:
        advice.warn_of_uncompressed_models("own", asked.values())
        return
    lossy, _ = split_lossy_and_exact(model.layout, downlink.exact)
    if not lossy:  # nothing would be saved
        return
    read = cache(lambda: copy_to_tensors(model.views))
    if why := downlink.inspect_model(_hash_of(model), read):
        advice.warn_of_uncompressed_models(why, asked.values())
        return
    following = {c: m for c, m in messages.items() if _is_same(model, asked[c].sent)}
    if len(following) < len(messages):
        others = [about for c, about in asked.items() if c not in following]
        advice.warn_of_uncompressed_models("own", others)
    if len(model.records) > 1:
        able = {
            c
            for c in following
            if asked[c].reads.protocol_version >= protocol_versions.SEVERAL_RECORDS
        }
        following = {c: m for c, m in following.items() if c in able}
    downlink.force_lossless = whole
    complex_ = (n for n, a in model.arrays.items() if a.dtype.startswith("complex"))
    downlink.pairs = frozenset(complex_)
    downlink.records = model.records if len(model.records) > 1 else ()
    reads = {client: asked[client].reads for client in following}
    sent = downlink.send(
        {client: own.protocol_version for client, own in reads.items()},
        number,
        read,
        num_nodes,
        {client: own.initial for client, own in reads.items()},
    )
    records: dict[int, ArrayRecord] = {}  # shared by clients with the same message
    first, *more = (record.key for record in model.records)
    for message, content in zip(following.values(), sent, strict=True):
        if id(content) not in records:
            chosen = {
                n: a
                for n, a in model.arrays.items()
                if n in content.uncompressed_arrays
            }
            plain = tensors_to_record(content.uncompressed_arrays, ArrayRecord(chosen))
            records[id(content)] = ArrayRecord(
                {**plain, **wrap_bytes_in_record(content.data)}
            )
        contents = {k: r for k, r in message.content.items() if k not in more}
        message.content = RecordDict(contents | {first: records[id(content)]})


def lossy_names(
    downlink: Downlink | ClientModelCache | None, arrays: ArrayRecord
) -> list[str]:
    """Return the names of the arrays that were lossy in the last broadcast."""
    if (
        not isinstance(downlink, Downlink)
        or downlink.force_lossless
        or downlink.why_uncompressed
    ):
        return []
    codec = ModelCodec(downlink.codec.at(downlink.number + 1))
    lossy, _ = split_lossy_and_exact(layout_of_views(views_of(arrays)), downlink.exact)
    lossless = downlink.lossless - explicitly_matched(codec.patterns, lossy)
    return [name for name in codec.lossy_names(lossy) if name not in lossless]


def _majority_model(models: Sequence[Model]) -> Model | None:
    """Return the model that makes up more than half of the models, if there is one.

    This is the linear-time majority vote of R. S. Boyer and J S. Moore, "MJRTY: A Fast
    Majority Vote Algorithm", 1991. Comparing all pairs could be slow.
    """
    chosen, votes = None, 0
    for model in models:
        chosen = model if votes == 0 else chosen
        votes += 1 if _is_same(model, chosen) else -1
    count = sum(_is_same(model, chosen) for model in models)
    return chosen if 2 * count > len(models) else None


def _is_same(a: Model, b: Model | None) -> bool:
    if a is b or b is None:
        return a is b
    return a.records == b.records and is_same(a.arrays, b.arrays)


def _hash_of(model: Model) -> int:
    """Return a nonzero 64-bit hash of a model."""
    digest = hashlib.blake2b(repr(model.records).encode(), digest_size=8)
    for array in model.arrays.values():
        digest.update(repr((array.dtype, array.shape)).encode())
        digest.update(array.data)
    return int.from_bytes(digest.digest(), "little") or 1


def shared_array_record(messages: Sequence[Message]) -> ArrayRecord | None:
    """Return the ArrayRecord if every message has just one, and all are equal."""
    records = [list(message.content.array_records.values()) for message in messages]
    first, *_ = records[0]
    is_one = all(len(own) == 1 and is_same(own[0], first) for own in records)
    return first if is_one else None


def is_same(a: Mapping[str, Array], b: Mapping[str, Array]) -> bool:
    """Whether two records hold the same arrays in the same order."""
    return a is b or (list(a) == list(b) and all(a[k].data == b[k].data for k in a))
