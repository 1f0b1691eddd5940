"""Convert samples to float32, with the channels of images first."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from ...errors import SimulationError
from .raw import Array, Split

_MAX_CHANNELS = 4
_MAX_PIXEL = 255


def convert_samples(
    train: Split, test: Split, notes: list[str]
) -> tuple[Tensor, Tensor]:
    """Return the training and test samples, and note each conversion."""
    (train_x, change), (test_x, _) = _arrange_axes(train), _arrange_axes(test)
    is_uint8 = train_x.dtype == np.uint8
    if train_x.shape[1:] != test_x.shape[1:] or is_uint8 != (test_x.dtype == np.uint8):
        raise SimulationError(
            f"expected test samples like the training samples, {train_x.dtype} of "
            f"shape {train.samples.shape[1:]}, found {test_x.dtype} of shape "
            f"{test.samples.shape[1:]}; prepare both sets in the same way."
        )
    if change:
        notes.append(change)
    converted = _to_float32(train.name, train_x), _to_float32(test.name, test_x)
    # Flat uint8 features are pixels if they use the whole range, or else counts.
    if is_uint8 and (train_x.ndim > 2 or train_x.max() == _MAX_PIXEL):
        for x in converted:
            x.div_(_MAX_PIXEL)
        notes.append(f"uint8 divided by {_MAX_PIXEL}")
    elif train_x.dtype != np.float32:
        notes.append(f"{train_x.dtype} converted to float32 without scaling")
    notes.append(f"values from {converted[0].min():.3g} to {converted[0].max():.3g}")
    return converted


def _arrange_axes(split: Split) -> tuple[Array, str]:
    """Return a view of the samples as a model takes them, and what has changed."""
    x, shape = split.samples, split.samples.shape[1:]
    if len(shape) <= 1:
        return x.reshape(len(x), -1), ""
    if len(shape) == 2:
        return x[:, None], "channel axis added"
    axis = _find_channel_axis(shape)
    if axis == -1:
        return np.moveaxis(x, -1, 1), "channels moved from last to first"
    if axis == 0 or split.has_tensors:
        return x, ""
    raise SimulationError(
        f"the shape {shape} of the samples in the {split.name} is ambiguous: expected "
        f"images with up to {_MAX_CHANNELS} channels either first or last; name a "
        "function that returns the samples as PyTorch tensors, with channels first."
    )


def _find_channel_axis(shape: tuple[int, ...]) -> int | None:
    """Return 0 or -1, or None unless exactly one of these axes can hold channels."""
    if len(shape) != 3:
        return None
    axes = [axis for axis in (0, -1) if shape[axis] <= _MAX_CHANNELS]
    if len(axes) == 2:  # a tiny image is still clear if it is square
        axes = [axis for axis in axes if shape[axis] != shape[1]]
    return axes[0] if len(axes) == 1 else None


def _to_float32(name: str, x: Array) -> Tensor:
    if x.dtype.kind not in "buif":
        raise SimulationError(
            f"expected real numbers as samples of the {name}, found dtype {x.dtype}."
        )
    with np.errstate(over="ignore"):  # reported below
        rows = x.astype(np.float32, order="C", copy=False).reshape(len(x), -1)
    is_finite = np.isfinite(rows.min(axis=1)) & np.isfinite(rows.max(axis=1))
    if not is_finite.all():
        raise SimulationError(
            f"expected finite float32 values in the {name}, found NaN or infinity in "
            f"{(~is_finite).sum()} of its samples, first at index "
            f"{is_finite.argmin()}; remove or impute these values."
        )
    return torch.from_numpy(rows).view(x.shape)
