"""Parse the downlink setting, and put compressed models into Flower's messages."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from flwr.app import ArrayRecord, Message, RecordDict

from fl_lowrank import feedback as feedbacks
from fl_lowrank.defaults import AUTO, resolve_downlink_setting
from fl_lowrank.downlink.precision import MIN_MODEL_BYTES, Requirements
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.errors import SettingError
from fl_lowrank.flower.arrays import Model, layout_of_views, views_of
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.parsing.patterns import check_names
from fl_lowrank.parsing.scheduled import Scheduled, parse_scheduled
from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.costs import ArrayCost, list_uncompressed
from fl_lowrank.plan.facts import Patterns
from fl_lowrank.plan.rules import Mode, Reason
from fl_lowrank.types import Compressor
from fl_lowrank.wire import protocol_versions
from fl_lowrank.wire.capabilities import Capabilities
from fl_lowrank.wire.payloads import Layout, num_bytes

from ..matching import PendingRequest
from .packing import ModelMessage, build_messages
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
    requirements: Requirements,
    arrays: ArrayRecord,
    exact: Sequence[str],
    seed: int,
    state: Mapping[str, Any],
    *,
    auto: bool,
    replays: bool,
) -> Downlink | None:
    """Create the downlink for a run; return None if models are sent uncompressed.

    With ``"auto"``, each model that is small is sent uncompressed, and so is a resumed
    run that was uncompressed before. Raises `SettingError` like `check_codec`.
    """
    if auto and state and state["downlink"] is None:
        return None
    check_codec(requirements.setting, layout_of_views(views_of(arrays)), exact)
    return Downlink(
        requirements,
        tuple(exact),
        seed,
        MIN_MODEL_BYTES if auto else 0,
        replays,
    )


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
    num_nodes: int,
    *,
    savings: int,
    fallback: Cause | None,
) -> dict[str, Sequence[ArrayCost]]:
    """Replace the model in each message by what its client needs to reconstruct it.

    Returns the costs of each client's arrays.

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
    fallback : Cause, optional
        Why all clients must get their models exactly, if they must.
    num_nodes : int
        See `Downlink.send`.
    """
    costs = dict[str, Sequence[ArrayCost]]()
    groups = dict[tuple[Model, int], dict[str, Collection[int]]]()
    for client, request in asked.items():
        model: Model = request.sent
        version = min(request.capabilities.protocol_version, protocol_versions.NEWEST)
        if version < protocol_versions.SEVERAL_RECORDS and len(model.records) != 1:
            costs[client] = list_uncompressed(model.sizes, Cause.OLD_CLIENT)
        elif num_bytes(model.layout) < downlink.min_bytes:
            costs[client] = list_uncompressed(model.sizes, Reason.SMALL_MODEL)
        elif not num_bytes(split_lossy_and_exact(model.layout, downlink.exact)[0]):
            costs[client] = _list_exact_costs(downlink, model)
        else:
            groups.setdefault((model, version), {})[client] = (
                request.capabilities.initial
            )
    encoded = dict[str, ModelMessage]()
    for (model, version), own_arrays in groups.items():
        sender, routes = downlink.send(
            model, Capabilities(version), own_arrays, num_nodes, fallback
        )
        encoded |= build_messages(sender, routes)
        downlink.finish(sender)
    # The smallest messages come first, since their savings may pay for the others.
    for client, sent in sorted(encoded.items(), key=lambda pair: pair[1].excess):
        if sent.excess > max(savings, 0):
            downlink.withdraw_message(client)
            costs[client] = [*map(_as_uncompressed, sent.costs)]
        else:
            savings -= sent.excess
            replace_model(messages[client], sent.record)
            costs[client] = sent.costs
    return costs


def replace_model(message: Message, record: ArrayRecord) -> None:
    """Give a message a new content, with one record in the place of all its arrays."""
    first, *others = message.content.array_records
    kept = {key: r for key, r in message.content.items() if key not in others}
    message.content = RecordDict(kept | {first: record})


def _list_exact_costs(downlink: Downlink, model: Model) -> list[ArrayCost]:
    """Return the costs of a model that has nothing to compress."""
    plans = downlink.planner.plan(
        model.views, Patterns(downlink.exact), is_untrained=False
    )
    costs = list_uncompressed(model.sizes, Reason.OFF)
    return [cost.with_reason(plans[cost.name].reason) for cost in costs]


def _as_uncompressed(cost: ArrayCost) -> ArrayCost:
    """Return an array's cost in a plain message; a lossless one keeps its reason."""
    if cost.mode in (Mode.COMPRESSED, Mode.RELATIVE):
        cost = cost.with_reason(Cause.WHOLE_MODEL)
    return cost._replace(mode=Mode.EXACT, size_bytes=cost.dense_bytes)
