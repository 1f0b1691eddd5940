"""Which setting to try instead of one that harms the app."""

from collections.abc import Mapping
from typing import Any

from fl_lowrank.strategies.ledger import Direction

from ..record import DEFAULTS, PLAIN
from .findings import collect_findings
from .measurements import Measurements

#: A lower compression ratio is not worth a change to the app.
USEFUL_RATIO = 1.2


def suggest_alternative(comparison: Measurements, name: str) -> str:
    """Name the compared setting that saves most without harm, or else a new one."""
    effects = comparison.effects
    presets = {x for x, given in comparison.settings.items() if "preset" in given}
    ratios = {}
    for other, effect in effects.items():
        is_stronger = {name, other} <= presets and effect.ratio > effects[name].ratio
        if other == name or effect.ratio <= USEFUL_RATIO or is_stronger:
            continue
        findings = collect_findings(comparison, other)
        if findings is None or findings.num_lost_replies or findings.obstacle:
            continue
        if not any(x.matters for x in findings.evidence):
            ratios[other] = effect.ratio
    if ratios:
        return f"{max(ratios, key=ratios.__getitem__)} instead"
    return suggest_untried_setting(comparison)


def suggest_untried_setting(comparison: Measurements) -> str:
    """Name settings that are more precise than the compared ones."""
    tried = comparison.settings.values()
    for name in comparison.settings:
        if list_lossless_directions(comparison, name) == ["up", "down"]:
            return "uplink=None in the app"
    if any(_has_sixteen_bits(comparison, name) for name in comparison.settings):
        return 'uplink="identity()" together with downlink=None in the app'
    own = comparison.runs[PLAIN][0].own_settings if comparison.runs else {}
    if {"preset": "precise"} in tried or own == DEFAULTS | {"preset": "precise"}:
        return 'uplink="f16()" together with downlink="f16()" in the app'
    if {"preset": "default"} in tried:
        return "--presets precise"
    return "--presets default precise"


def read_arguments(comparison: Measurements, name: str) -> Mapping[str, Any]:
    """Return the arguments with which a setting has run."""
    given = comparison.settings[name] or comparison.runs[PLAIN][0].own_settings
    return DEFAULTS | given


def list_lossless_directions(comparison: Measurements, name: str) -> list[Direction]:
    """Return where a setting has saved nothing, for a small model in float64."""
    runs = comparison.runs.get(name)
    if not runs or not runs[0].auto_is_lossless:
        return []
    arguments = read_arguments(comparison, name)
    directions: list[Direction] = ["up", "down"]
    # Client-side clipping and secure aggregation still shrink the updates.
    for row in runs[0].arrays:
        is_shrunk = row["mode"] == "compressed" or row["reason"] == "secure"
        if row["direction"] == "up" and is_shrunk:
            directions = ["down"]
    return [x for x in directions if arguments[f"{x}link"] == "auto"]


def _has_sixteen_bits(comparison: Measurements, name: str) -> bool:
    """Return whether a setting has run with ``f16()`` in both directions."""
    if not comparison.runs.get(name):
        return False
    arguments = read_arguments(comparison, name)
    specs = {"f16()"}
    if comparison.runs[name][0].auto_is_f16:
        specs.add("auto")
    return arguments["uplink"] in specs and arguments["downlink"] in specs
