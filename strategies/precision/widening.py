"""Keeps the bytes of ``ratio=`` if the app widens its model, as FedAdam does.

`Compressed` restores the dtypes of the global model, but a `CompressedGrid` must send
the arrays as they are.
"""

from collections.abc import Iterable

import torch
from flwr.app import ArrayRecord

from fl_lowrank.wire.payloads import Layout, num_bytes


def list_narrow_arrays(model: ArrayRecord) -> list[str]:
    """Return the arrays whose updates are computed in float32."""
    return [name for name, x in model.items() if x.dtype in ("float16", "float32")]


def count_float_bytes(sent: Layout, narrow: Iterable[str] = ()) -> int:
    """Return the size of the floating-point arrays; widened ones count as float32."""
    floats = {name: t for name, t in sent.items() if t.dtype.is_floating_point}
    added_bytes = sum(
        floats[name].numel * torch.float32.itemsize
        for name in narrow
        if name in floats and floats[name].dtype == torch.float64
    )
    return num_bytes(floats) - added_bytes


def compute_ratio_factor(sent: Layout, narrow: Iterable[str]) -> float:
    """Return the factor on ``ratio`` that counts the narrow arrays as float32."""
    sent_bytes = count_float_bytes(sent)
    if not sent_bytes:
        return 1.0
    return round(count_float_bytes(sent, narrow) / sent_bytes, 2)
