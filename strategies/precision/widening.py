"""Keeps the bytes of ``ratio=`` if the app widens its model, as FedAdam does.

`Compressed` restores the dtypes of the global model, but a `CompressedGrid` must send
the arrays as they are.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from flwr.app import ArrayRecord

from fl_lowrank.wire.payloads import Layout, num_bytes


def list_narrow_arrays(model: ArrayRecord) -> list[str]:
    """Return the arrays whose updates are computed in float32."""
    return [name for name, x in model.items() if x.dtype in ("float16", "float32")]


def compute_ratio_factor(sent: Layout, narrow: Iterable[str]) -> float:
    """Return the factor on ``ratio`` that counts the narrow arrays as float32."""
    floats = {name: t for name, t in sent.items() if t.dtype.is_floating_point}
    added_bytes = sum(
        floats[name].numel * torch.float32.itemsize
        for name in narrow
        if name in floats and floats[name].dtype == torch.float64
    )
    if not added_bytes:
        return 1.0
    return round(1.0 - added_bytes / num_bytes(floats), 2)
