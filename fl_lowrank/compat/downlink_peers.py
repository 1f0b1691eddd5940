"""Sends lossless arrays to clients before release 0.8, which take no corrections."""

from __future__ import annotations

from ..downlink.delta import difference, encode_losslessly
from ..downlink.target import Target
from ..plan.downlink import Plans
from ..protocol_versions import CORRECTIONS
from ..types import Tensors


def encode_remainder(target: Target, result: Tensors, plans: Plans) -> bytes:
    """Return a second delta with the bits that adding the first has rounded off."""
    if target.receiver.supports(CORRECTIONS):
        return b""
    lossless = {n: t for n, t in target.lossy.items() if not plans[n].is_lossy}
    left = difference(target.tensors, result, lossless)
    is_needed = any(x.any() for x in left.values())
    return encode_losslessly(left, target.lossy) if is_needed else b""
