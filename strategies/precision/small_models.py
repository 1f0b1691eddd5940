"""Decides by type and size whether ``auto`` means 16 bits for a run's model.

Small models in float64 are mostly those of scikit-learn, trained on tables. With
unscaled or correlated columns, an error that is small against the weights is large
against the predictions. Nothing in the messages shows that, and only a few kB are at
stake.
"""

from __future__ import annotations

import torch

from fl_lowrank.defaults import MAX_SMALL_ENTRIES
from fl_lowrank.wire.payloads import Layout


def classify_model(model: Layout, so_far: bool | None) -> bool | None:
    """Return whether a run has a small model in float64, once it has sent ``model``.

    The answer is None until a model has entries. Only that first model's dtypes count,
    since strategies widen models. A larger model ends the choice for good.
    """
    if so_far is False or not any(array.numel for array in model.values()):
        return so_far
    floats = [array for array in model.values() if array.dtype.is_floating_point]
    num_floats = sum(array.numel for array in floats)
    if num_floats > MAX_SMALL_ENTRIES:
        return False
    num_doubles = sum(array.numel for array in floats if array.dtype == torch.float64)
    return so_far or 2 * num_doubles > num_floats
