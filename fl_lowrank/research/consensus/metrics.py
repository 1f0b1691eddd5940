"""The average of the vertices' models, and their consensus distance."""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from ...types import Tensors
from .flat_model import Rows


def average(models: Sequence[Tensors]) -> dict[str, Tensor]:
    """Return the average of models, in their dtypes; integers are rounded."""
    out = {}
    for name, first in models[0].items():
        total = torch.zeros(first.shape, dtype=torch.float64)
        for model in models:
            total += model[name].to(torch.float64)
        mean = total / len(models)
        out[name] = (mean if first.dtype.is_floating_point else mean.round()).to(
            first.dtype
        )
    return out


def consensus_distance(rows: Rows, models: Sequence[Tensors], mean: Tensors) -> float:
    """Return the RMS distance of the models from their mean, relative to its norm.

    Only parameters are included. The result is 0 if the mean is 0.
    """
    names = list(rows.parameters)
    norm = math.hypot(*(_norm(mean[name]) for name in names))
    distances = (
        math.hypot(*(_norm(m[n].double() - mean[n].double()) for n in names))
        for m in models
    )
    square = sum(distance**2 for distance in distances) / len(models)
    return math.sqrt(square) / norm if norm else 0.0


def _norm(x: Tensor) -> float:
    return float(torch.linalg.vector_norm(x, dtype=torch.float64))
