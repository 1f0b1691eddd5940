"""Converts the settings of a strategy that was pickled before release 0.14."""

from __future__ import annotations

from typing import Any

from ..defaults import AUTO, PRESETS, Preset


def upgrade_wrapper(state: dict[str, Any], **unset: object) -> dict[str, Any]:
    """Keep a wrapper's keywords, and drop the settings that were derived from them.

    ``unset`` has the defaults that those releases could not tell from a given value.
    """
    if "_keywords" in state or "_arguments" not in state:
        return state
    state = dict(state)
    del state["_run_settings"]
    keywords = {"replays": AUTO} | unset | state.pop("_arguments")
    keywords |= {name: x for name, x in unset.items() if keywords[name] == x}
    return state | {"_keywords": keywords}


def upgrade_uplink(state: dict[str, Any]) -> dict[str, Any]:
    """Add the preset and its name to the fields of an uplink."""
    if "preset" not in state and state.get("is_default"):
        state = state | {"preset": find_preset(str(state["codec"]))}
    if "preset" in state and "preset_name" not in state:
        # This target differs between all presets, and no strategy changes it.
        names = {x.protections.window_nmse: name for name, x in PRESETS.items()}
        state = state | {"preset_name": names[state["preset"].protections.window_nmse]}
    return state


def find_preset(uplink: str) -> Preset:
    """Return the preset of an uplink that releases before 0.13 stored only as text."""
    for preset in PRESETS.values():
        if preset.uplink == uplink:
            return preset
    default = PRESETS["default"]
    return default.with_specs(uplink, default.downlink)
