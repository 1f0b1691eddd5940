"""Parses the setting ``downlink``, and checks its compressors against the model."""

from collections.abc import Sequence

from fl_lowrank import feedback as feedbacks
from fl_lowrank.defaults import (
    AUTO,
    Preset,
    is_auto,
    resolve_downlink_setting,
    selects_default_downlink,
)
from fl_lowrank.errors import SettingError
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.parsing.patterns import check_names
from fl_lowrank.parsing.scheduled import Scheduled, parse_scheduled
from fl_lowrank.types import Compressor
from fl_lowrank.wire.payloads import Layout

from .auto_rules import parse_auto
from .uplink import Uplink


def parse_downlink(
    text: str | Compressor | bool | None, uplink: Uplink | None, preset: Preset
) -> tuple[Scheduled | None, Scheduled | None]:
    """Parse the downlink's compressor, and what replaces it for control variates.

    The first is None if models are sent uncompressed, and the second if the user has
    written the compressor. ``"auto"`` selects the preset's if the uplink is lossy.

    Raises
    ------
    SettingError
        If there is no uplink. Clients then receive no requests, which the downlink
        needs.
    """
    if is_auto(text) and (uplink is None or uplink.is_lossless):
        return None, None
    default = preset.downlink
    if selects_default_downlink(text):
        text, default = AUTO, preset.protections.switched_on
    text = resolve_downlink_setting(text)
    if text is None:
        return None, None
    codec = for_variates = None
    if isinstance(text, str):
        codec = parse_auto(text, default)
        for_variates = parse_auto(text, preset.protections.with_variates.downlink)
    codec = codec or parse_scheduled(text)
    if all(ModelCodec(text).is_lossless for text in codec.texts):
        return None, None
    if uplink is None:
        msg = (
            f'Compressed: downlink="{codec}" needs an uplink, since uplink=None leaves '
            'all messages untouched; use uplink="identity()"'
        )
        raise SettingError(msg)
    return codec, for_variates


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
