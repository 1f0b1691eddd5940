"""CIFAR-10 and CIFAR-100: 50,000 and 10,000 colour images of 32 x 32.

The data folder may hold them as lossless WebP atlases, a third of the original size:
``train_1.webp`` to ``train_5.webp`` and ``test.webp``, each a grid of images in
row-major order, with ``train_labels.npy`` and ``test_labels.npy``.

References
----------
A. Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", technical
report, University of Toronto, 2009.
"""

from __future__ import annotations

import pickle
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from ..errors import SimulationError
from .dataset import DATA_VARIABLE, Dataset, Preparation, data_folder
from .download import cache_folder, download
from .reading import checked_labels

_SIDE = 32
_ATLASES = {"train": [f"train_{i}" for i in range(1, 6)], "test": ["test"]}
#: The files of the downloaded archives, by number of classes and split.
_BATCHES = {
    10: {
        "train": [f"cifar-10-batches-py/data_batch_{i}" for i in range(1, 6)],
        "test": ["cifar-10-batches-py/test_batch"],
    },
    100: {"train": ["cifar-100-python/train"], "test": ["cifar-100-python/test"]},
}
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
_ARRAY_NAMES = ("_reconstruct", "ndarray", "dtype")


@dataclass(frozen=True)
class _Variant:
    """CIFAR-10 or CIFAR-100, with the pixel mean and standard deviation per channel."""

    folder: str
    torchvision_class: str
    mean: tuple[float, float, float]
    deviation: tuple[float, float, float]
    num_classes: int


_SETS = {
    10: _Variant(
        "cifar10", "CIFAR10", (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616), 10
    ),
    100: _Variant(
        "cifar100", "CIFAR100", (0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762), 100
    ),
}


def load_cifar(num_classes: int, side: int = _SIDE) -> Dataset:
    """Load CIFAR-10 or CIFAR-100 from the data folder, or download it if none is set.

    Images are standardized, and have the shape (3, side, side). `side` must divide 32;
    smaller images are produced by average pooling.
    """
    which = _SETS[num_classes]
    folder = _named_folder(which)
    (train_x, train_y), (test_x, test_y) = (
        _downloaded(which, split)
        if folder is None
        else _read(folder, split, num_classes)
        for split in ("train", "test")
    )
    return Dataset(
        _standardized(train_x, which, side),
        torch.from_numpy(train_y),
        _standardized(test_x, which, side),
        torch.from_numpy(test_y),
        num_classes=num_classes,
        class_names=tuple(_CLASS_NAMES[num_classes].split()),
        preparation=Preparation(True, 255, which.mean, which.deviation),
    )


def _named_folder(which: _Variant) -> Path | None:
    folder = data_folder()
    if folder is None:
        return None
    folder = folder / which.folder
    if not (folder / "test.webp").is_file():
        raise SimulationError(
            f"{which.torchvision_class} not found in {folder}: put its WebP atlases "
            f"and labels there, set {DATA_VARIABLE} to a folder that contains "
            f"{which.folder}/, or unset it to download the dataset."
        )
    return folder


def _downloaded(
    which: _Variant, split: str
) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    # A file may be missing, or cut short. torchvision then restores it.
    with suppress(OSError, EOFError, pickle.UnpicklingError):
        return _read_batches(which, split)
    what = f"the WebP atlases and labels in {which.folder}/"
    found = download(which.torchvision_class, what, train=split == "train")
    return found.data, np.asarray(found.targets, dtype=np.int64)


class _ArrayUnpickler(pickle.Unpickler):
    """Reads plain values and NumPy arrays, and calls nothing else."""

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] != "numpy" or name not in _ARRAY_NAMES:
            raise pickle.UnpicklingError(f"expected an array, found {module}.{name}")
        return super().find_class(module, name)


def _read_batches(
    which: _Variant, split: str
) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Read the authors' pickled batches, which torchvision has downloaded before."""
    rows, labels = [], []
    for name in _BATCHES[which.num_classes][split]:
        with (cache_folder() / name).open("rb") as file:
            batch = _ArrayUnpickler(file, encoding="latin1").load()
        rows.append(batch["data"])
        labels += batch["labels" if "labels" in batch else "fine_labels"]
    images = np.concatenate(rows).reshape(-1, 3, _SIDE, _SIDE).transpose(0, 2, 3, 1)
    return images, np.asarray(labels, dtype=np.int64)


def _read(
    folder: Path, split: str, num_classes: int
) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    images = np.concatenate(
        [_read_atlas(folder / f"{name}.webp") for name in _ATLASES[split]]
    )
    path = folder / f"{split}_labels.npy"
    try:
        with path.open("rb") as file:
            labels = np.lib.format.read_array(file, allow_pickle=False)
    except (OSError, ValueError) as error:
        raise SimulationError(f"{path} cannot be read: {error}.") from error
    return images, checked_labels(path, labels, len(images), num_classes)


def _read_atlas(path: Path) -> NDArray[np.uint8]:
    """Split a grid of images into an array of shape (n, 32, 32, 3)."""
    # Imported here, because the other datasets do not need it.
    from PIL import Image

    try:
        with Image.open(path) as image:
            atlas = np.asarray(image.convert("RGB"))
    except OSError as error:
        raise SimulationError(f"{path} cannot be read: {error}.") from error
    height, width, _ = atlas.shape
    if height % _SIDE or width % _SIDE:
        raise SimulationError(
            f"{path} is {height} x {width} pixels: expected a grid of {_SIDE} x "
            f"{_SIDE} images."
        )
    grid = atlas.reshape(height // _SIDE, _SIDE, width // _SIDE, _SIDE, 3)
    return grid.transpose(0, 2, 1, 3, 4).reshape(-1, _SIDE, _SIDE, 3)


def _standardized(images: NDArray[np.uint8], which: _Variant, side: int) -> Tensor:
    pixels = torch.from_numpy(images).permute(0, 3, 1, 2).to(torch.float32)
    mean, deviation = (
        torch.tensor(values).reshape(3, 1, 1)
        for values in (which.mean, which.deviation)
    )
    pixels = pixels.div_(255).sub_(mean).div_(deviation).contiguous()
    return pixels if side == _SIDE else functional.avg_pool2d(pixels, _SIDE // side)
