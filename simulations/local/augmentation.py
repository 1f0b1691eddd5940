"""Random crops and flips of a batch of images, as is usual for CIFAR."""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from ..data.custom.samples import has_channels_last
from ..errors import SimulationError

AUGMENTATIONS = ("none", "crop", "crop-flip")
AUGMENT_HELP = "Random crops of training images after padding by an eighth, and flips."


def check_augmentation(name: str, sample_shape: tuple[int, ...]) -> None:
    """Reject an augmentation of samples that are not images with channels first."""
    if name != "none" and (len(sample_shape) != 3 or has_channels_last(sample_shape)):
        raise SimulationError(
            f"augment {name!r} expects images (channels, height, width), found samples "
            f"of shape {sample_shape}: give them that shape, or omit --augment."
        )


def augment_batch(
    x: Tensor, name: str, rng: np.random.Generator, sizes: Sequence[int] = ()
) -> Tensor:
    """Crop each image after padding it with zeros by an eighth, and perhaps flip it.

    Only the random numbers come from the CPU, so that all devices draw the same ones.
    If `x` joins batches of these `sizes`, each gets the draws of a call of its own.
    The result has the device and the memory format of `x`.
    """
    if name == "none":
        return x
    height, width = x.shape[2:]
    above, beside = height // 8, width // 8

    def draw(count: int) -> NDArray[np.int64]:
        rows = rng.integers(2 * above + 1, size=(count, 1)) + np.arange(height)
        columns = rng.integers(2 * beside + 1, size=(count, 1)) + np.arange(width)
        if name == "crop-flip":
            columns = np.where(rng.random((count, 1)) < 0.5, columns[:, ::-1], columns)
        return np.hstack([rows, columns])

    drawn = torch.from_numpy(np.vstack([*map(draw, sizes or [len(x)])])).to(x.device)
    rows, columns = drawn[:, None, :height, None], drawn[:, None, None, height:]
    padded = functional.pad(x, (beside, beside, above, above))
    pixels = (rows * padded.shape[3] + columns).flatten(2)
    cropped = padded.flatten(2).gather(2, pixels.expand(-1, x.shape[1], -1))
    return torch.empty_like(x).copy_(cropped.view(x.shape))
