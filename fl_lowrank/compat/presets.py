"""Finds the preset of a strategy that was pickled before release 0.13."""

from __future__ import annotations

from ..defaults import PRESETS, Preset


def find_preset(uplink: str) -> Preset:
    """Return the preset that has selected an uplink, which was stored only as text."""
    for preset in PRESETS.values():
        if preset.uplink == uplink:
            return preset
    default = PRESETS["default"]
    return default.with_specs(uplink, default.downlink)
