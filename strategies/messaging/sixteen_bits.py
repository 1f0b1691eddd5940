"""Switches a run's compressors between 16 bits and the preset.

`classify_model` decides which of the two ``auto`` means for a model.
"""

from __future__ import annotations

from dataclasses import replace
from logging import INFO

from fl_lowrank.flower.arrays import Model
from fl_lowrank.flower.internals import log

from .. import overrides
from ..precision.small_models import classify_model
from ..settings import Settings
from .run_state import RunState

_SMALL_MODEL = (
    '%s: the model is small and in float64, as models on tables are, so "auto" sends '
    "at least 16 bits per entry. Fewer bits can cost much accuracy if features are "
    "unscaled or correlated. If yours are standardized, float32 or "
    'preset="compact" saves more'
)
_LARGER_MODEL = '%s: the model is no longer small, so "auto" returns to the preset'


def follow_model(state: RunState, model: Model) -> None:
    """Let ``auto`` mean 16 bits or the preset, as the models so far require."""
    layout = model.layout
    if state.is_small_float64:  # integers that have become floats do not count
        layout = {n: x for n, x in layout.items() if n not in state.secure.integers}
    state.is_small_float64 = classify_model(layout, state.is_small_float64)
    if state.is_small_float64 and state.small_settings.is_small_float64:
        if not state.settings.is_small_float64:
            _use_compressors(state, state.small_settings)
        _explain_sixteen_bits(state, model)
    elif state.settings.is_small_float64:
        _use_compressors(state, state.usual_settings)
        if state.advice.expected_low_ratios:
            state.advice.expected_low_ratios = ()
            log(INFO, _LARGER_MODEL, state.advice.who)


def _use_compressors(state: RunState, chosen: Settings) -> None:
    assert chosen.uplink is not None
    state.settings = replace(
        state.settings,
        uplink=chosen.uplink,
        downlink=chosen.downlink,
        variates_downlink=chosen.variates_downlink,
        is_small_float64=chosen.is_small_float64,
    )
    state.uplink = state.uplink.with_preset(chosen.uplink.preset)
    if chosen.downlink is not None:
        state.downlink.replace_setting(chosen.downlink, chosen.variates_downlink)
    overrides.active.on_auto_change(chosen.is_small_float64)


def _explain_sixteen_bits(state: RunState, model: Model) -> None:
    """Give the reason once, in place of a table, if ``auto`` has any effect."""
    has_auto_downlink = state.settings.has_default_downlink
    if state.uplink.has_sixteen_bits:
        state.advice.expected_low_ratios = "up", "down"
    elif has_auto_downlink and state.downlink.compresses_model(model):
        state.advice.expected_low_ratios = ("down",)
    else:
        return
    state.advice.warn_once(_SMALL_MODEL, level=INFO)
