"""CIFAR-10 and CIFAR-100: 50,000 and 10,000 colour images of 32 x 32.

References
----------
A. Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", technical
report, University of Toronto, 2009.
"""

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from .cifar_files import SIDE, read_cifar
from .dataset import Dataset, Preparation

_CLASS_NAMES = {
    10: "airplane automobile bird cat deer dog frog horse ship truck",
    100: """apple aquarium_fish baby bear beaver bed bee beetle bicycle bottle
        bowl boy bridge bus butterfly camel can castle caterpillar cattle
        chair chimpanzee clock cloud cockroach couch crab crocodile cup
        dinosaur dolphin elephant flatfish forest fox girl hamster house
        kangaroo keyboard lamp lawn_mower leopard lion lizard lobster man
        maple_tree motorcycle mountain mouse mushroom oak_tree orange orchid
        otter palm_tree pear pickup_truck pine_tree plain plate poppy
        porcupine possum rabbit raccoon ray road rocket rose sea seal shark
        shrew skunk skyscraper snail snake spider squirrel streetcar sunflower
        sweet_pepper table tank telephone television tiger tractor train trout
        tulip turtle wardrobe whale willow_tree wolf woman worm""",
}


@dataclass(frozen=True)
class _Variant:
    """CIFAR-10 or CIFAR-100, with the pixel mean and standard deviation per channel."""

    mean: tuple[float, float, float]
    deviation: tuple[float, float, float]


_SETS = {
    10: _Variant((0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)),
    100: _Variant((0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762)),
}


def load_cifar(num_classes: int, side: int = SIDE) -> Dataset:
    """Load CIFAR-10 or CIFAR-100.

    Images are standardized, and have the shape (3, side, side). `side` must divide 32;
    smaller images are produced by average pooling.
    """
    which = _SETS[num_classes]
    (train_x, train_y), (test_x, test_y) = read_cifar(num_classes)
    return Dataset(
        _standardized(train_x, which, side),
        torch.from_numpy(train_y),
        _standardized(test_x, which, side),
        torch.from_numpy(test_y),
        num_classes=num_classes,
        class_names=tuple(_CLASS_NAMES[num_classes].split()),
        preparation=Preparation(True, 255, which.mean, which.deviation),
    )


def _standardized(images: NDArray[np.uint8], which: _Variant, side: int) -> Tensor:
    pixels = torch.from_numpy(images).permute(0, 3, 1, 2).to(torch.float32)
    mean, deviation = (
        torch.tensor(values).reshape(3, 1, 1)
        for values in (which.mean, which.deviation)
    )
    pixels = pixels.div_(255).sub_(mean).div_(deviation).contiguous()
    return pixels if side == SIDE else functional.avg_pool2d(pixels, SIDE // side)
