"""Raises a preset's size targets for a small model, and for rarely sampled clients.

A SuperLink adds about 11 kB to each exchange. A message below a few kB therefore saves
hardly any traffic, while its error costs a small model much accuracy. The legacy gRPC
transport has far less overhead, so there the floor raises the traffic by more.

The floor is a target, and nothing is padded: an update of zeros stays tiny. Arrays in
float16 are compressed as float32, so the same target gives them twice the bytes.

Neither target rises with a server optimizer, without error feedback, or for the masked
updates of secure aggregation. Control variates also end the floor, and a stateful
method ends the factor for sampled clients.
"""

from dataclasses import replace
from functools import lru_cache
from typing import Any

from fl_lowrank.compressors.allocation.rate_control import SIZE_ACCEPTED
from fl_lowrank.defaults import MAX_FLOOR_RATIO, Preset
from fl_lowrank.parsing.rules import trees_of
from fl_lowrank.parsing.syntax import Call


def raise_size_targets(
    preset: Preset, model_bytes: int, mean_absence: int = 1
) -> Preset:
    """Return the preset with the ``ratio`` that its protections ask of each direction.

    Only ``auto`` follows a preset, so written spec strings and rules stay as they are.

    Parameters
    ----------
    preset : Preset
        What ``auto`` stands for with the run's strategy and error feedback.
    model_bytes : int
        The size of all floating-point arrays of the model; 0 for no size floor.
    mean_absence : int
        The rounds between the updates of a client, which affect only the uplink.
    """
    protections = preset.protections
    factor = mean_absence if protections.scales_with_absence else 1
    floor = 0.0
    if model_bytes > 0:
        floor = min(protections.size_floor / model_bytes, MAX_FLOOR_RATIO)
        if protections.is_strict:
            # A message may stay a little below its target, but not below this floor.
            floor /= SIZE_ACCEPTED
        floor = round(floor, 6)  # every request carries the spec string
    if factor <= 1 and floor == 0.0:
        return preset
    return preset.with_specs(
        _raise_ratio(preset.uplink, floor, factor),
        _raise_ratio(preset.downlink, floor),
        switched_on=_raise_ratio(protections.switched_on, floor),
    )


def has_size_floor(preset: Preset, model_bytes: int) -> bool:
    """Return whether the size floor raises a preset's size targets for a model."""
    return raise_size_targets(preset, model_bytes) != preset


@lru_cache(maxsize=16)
def _raise_ratio(spec: str, floor: float, factor: int = 1) -> str:
    """Multiply a compressor's ``ratio``, or set it to ``floor`` if that is larger."""
    ((_, call),) = trees_of(spec)
    assert isinstance(call, Call)
    settings: dict[str, Any] = dict(call.settings)
    usual = settings.get("ratio")
    if usual is None or (factor <= 1 and floor <= usual):
        return spec
    settings["ratio"] = max(factor * usual, floor)
    return str(replace(call, settings=tuple(settings.items())))
