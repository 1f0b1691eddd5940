"""Keeps ``ratio=`` tied to the initial dtypes, since FedAdam returns float64 arrays."""

from __future__ import annotations

import torch

from fl_lowrank.wire.payloads import Layout, num_bytes


def compute_ratio_factor(initial: Layout, sent: Layout) -> float:
    """Return the factor on ``ratio`` that counts widened arrays as float32.

    Updates of float16 arrays are computed in float32, so these count as float32 too.
    """
    floats = {name: t for name, t in sent.items() if t.dtype.is_floating_point}
    added_bytes = sum(
        t.numel * torch.float32.itemsize
        for name, t in floats.items()
        if t.dtype == torch.float64
        and name in initial
        and initial[name].dtype in (torch.float16, torch.float32)
    )
    if not added_bytes:
        return 1.0
    return round(1.0 - added_bytes / num_bytes(floats), 2)
