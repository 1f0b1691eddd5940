"""Segmentation: a small U-Net finds and labels the item in a Fashion-MNIST image.

Images are reduced to 16 x 16 pixels. A pixel that is brighter than the dataset's mean
belongs to one of three classes, by the kind of item, and any other to the background.
"""

from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.nn.functional import adaptive_avg_pool2d, max_pool2d, one_hot

#: The class of each label: tops, trousers and dresses, or shoes and bags.
_CLASSES = torch.tensor([1, 2, 1, 2, 1, 3, 1, 3, 3, 3])
NUM_CLASSES = 3  # without the background
_NUM_TEST_IMAGES = 1000


def _build_block(inputs: int, outputs: int) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, 3, padding=1)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())


class UNet(nn.Module):
    """A U-Net with BatchNorm; the arguments are the channels of each level."""

    def __init__(
        self,
        down: Sequence[int] = (8, 32),
        bottom: int = 96,
        up: Sequence[int] = (16, 8),
    ) -> None:
        super().__init__()
        self.down = nn.ModuleList(_build_block(*x) for x in pairwise((1, *down)))
        self.bottom = nn.Sequential(
            _build_block(down[-1], bottom), _build_block(bottom, bottom)
        )
        self.upsample = nn.ModuleList(
            nn.ConvTranspose2d(below, skipped, 2, 2)
            for below, skipped in zip((bottom, *up[:-1]), reversed(down), strict=True)
        )
        self.up = nn.ModuleList(
            _build_block(2 * skipped, outputs)
            for skipped, outputs in zip(reversed(down), up, strict=True)
        )
        self.head = nn.Conv2d(up[-1], NUM_CLASSES + 1, 1)
        self.to(memory_format=torch.channels_last)  # a fifth faster on a CPU

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of each pixel; the background comes first."""
        skipped = []
        for block in self.down:
            skipped.append(block(x))
            x = max_pool2d(skipped[-1], 2)
        x = self.bottom(x)
        for upsample, block in zip(self.upsample, self.up, strict=True):
            x = block(torch.cat((upsample(x), skipped.pop()), 1))
        return self.head(x)


def _compute_dice(predicted: Tensor, images: Tensor, labels: Tensor) -> Tensor:
    """Return each class's Dice coefficient over a batch, from probabilities."""
    pixels = (images[:, 0] > 0.0) * _CLASSES[labels, None, None]
    true = one_hot(pixels, NUM_CLASSES + 1).movedim(-1, 1)
    overlap, total = (x.sum((0, 2, 3)) for x in (predicted * true, predicted + true))
    return (2.0 * overlap + 1.0) / (total + 1.0)


def compute_dice_loss(model: nn.Module, images: Tensor, labels: Tensor) -> Tensor:
    """Return the soft Dice loss of a batch."""
    images = adaptive_avg_pool2d(images, 16)
    return 1.0 - _compute_dice(model(images).softmax(1), images, labels).mean()


def measure_dice(model: nn.Module, images: Tensor, labels: Tensor) -> float:
    """Return the mean Dice coefficient of the classes, in percent."""
    images = adaptive_avg_pool2d(images[:_NUM_TEST_IMAGES], 16)
    labels = labels[:_NUM_TEST_IMAGES]
    predicted = one_hot(model(images).argmax(1), NUM_CLASSES + 1).movedim(-1, 1)
    return 100.0 * float(_compute_dice(predicted, images, labels)[1:].mean())
