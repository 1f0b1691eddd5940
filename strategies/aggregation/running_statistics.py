"""Lets running statistics and counters bypass the server optimizer."""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import Strategy
from numpy.typing import NDArray

from fl_lowrank.flower.internals import NUMPY
from fl_lowrank.model.exact_arrays import is_statistic

from ..inner.traits import has_custom_aggregation, is_linear
from ..reporting.advice import Advice

#: Averaging a single reply takes a few operations, and each may round its result.
_MAX_ROUNDINGS = 4


def replace_statistics(
    arrays: ArrayRecord,
    mean: ArrayRecord,
    previous: ArrayRecord,
    strategy: Strategy,
    advice: Advice,
) -> None:
    """Replace the statistics in a strategy's new model by their mean, in place.

    Warn if a custom aggregation has returned other values, since these may hold the
    app's privacy noise. ``previous`` is the global model before the round.
    """
    is_custom = has_custom_aggregation(strategy) and not is_linear(strategy)
    changed = []
    for name, array in mean.items():
        if name in arrays and is_statistic(name, array.dtype):
            if is_custom and not _is_rounded(arrays[name], array, previous.get(name)):
                changed.append(name)
            arrays[name] = array
    if changed:
        advice.warn_of_replaced_statistics(changed)


def _is_rounded(returned: Array, mean: Array, previous: Array | None) -> bool:
    """Return whether a returned array equals the mean, up to rounding.

    A strategy may compute in float32, truncate integers, or add the mean update to the
    previous value, whose magnitude then determines the rounding error.
    """
    if returned.stype != NUMPY:
        return False
    found, expected = returned.numpy().ravel(), mean.numpy().ravel()
    if found.size != expected.size:
        return False
    magnitude = _compute_magnitude(expected)
    if previous is not None and previous.stype == NUMPY:
        magnitude = max(magnitude, _compute_magnitude(previous.numpy()))
    dtypes = found.dtype, expected.dtype
    coarsest = np.float16 if np.dtype(np.float16) in dtypes else np.float32
    tolerance = _MAX_ROUNDINGS * float(np.finfo(coarsest).eps) * magnitude
    if any(np.issubdtype(dtype, np.integer) for dtype in dtypes):
        tolerance += 1.0
    return np.allclose(found, expected, rtol=0.0, atol=tolerance, equal_nan=True)


def _compute_magnitude(values: NDArray[Any]) -> float:
    """Return the largest finite absolute value."""
    return float(np.abs(values[np.isfinite(values)]).max(initial=0))
