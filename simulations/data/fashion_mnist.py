"""Fashion-MNIST and MNIST: 60,000 and 10,000 grey images of 28 x 28 in ten classes.

References
----------
H. Xiao, K. Rasul, R. Vollgraf, "Fashion-MNIST: a Novel Image Dataset for
Benchmarking Machine Learning Algorithms", 2017, arXiv 1708.07747.

Y. LeCun, C. Cortes, C. Burges, "The MNIST Database of Handwritten Digits", 1998.
"""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import SimulationError
from .dataset import DATA_VARIABLE, Dataset, Preparation, data_folder
from .download import cache_folder, download
from .reading import checked_labels, find_files, read_unpacked

_IDX_UINT8 = 0x08
_SIDE = 28


@dataclass(frozen=True)
class _Variant:
    """One of the two datasets, with the statistics of its training pixels in [0, 1]."""

    name: str
    mean: float
    deviation: float
    class_names: tuple[str, ...] = ()


_CLOTHES = (
    *("T-shirt/top", "Trouser", "Pullover", "Dress", "Coat"),
    *("Sandal", "Shirt", "Sneaker", "Bag", "Ankle boot"),
)


def load_fashion_mnist() -> Dataset:
    """Load Fashion-MNIST as standardized images of shape (1, 28, 28)."""
    return _load(_Variant("Fashion-MNIST", 0.2860, 0.3530, _CLOTHES))


def load_mnist() -> Dataset:
    """Load MNIST as standardized images of shape (1, 28, 28)."""
    return _load(_Variant("MNIST", 0.1307, 0.3081))


def _load(variant: _Variant) -> Dataset:
    """Read a dataset from the data folder, or download it if none is set."""
    subfolder, torchvision_class = variant.name.lower(), variant.name.replace("-", "")
    if named := data_folder():
        return _read_dataset(variant, named / subfolder)
    folder = cache_folder() / torchvision_class / "raw"
    with suppress(SimulationError):  # the download is missing or incomplete
        return _read_dataset(variant, folder)
    download(torchvision_class, f"the four idx .gz files in {subfolder}/")
    return _read_dataset(variant, folder)


def _read_dataset(variant: _Variant, folder: Path) -> Dataset:
    return Dataset(
        *_read(variant, folder, "train"),
        *_read(variant, folder, "t10k"),
        num_classes=10,
        class_names=variant.class_names,
        preparation=Preparation(False, 255, (variant.mean,), (variant.deviation,)),
    )


def _read(variant: _Variant, folder: Path, split: str) -> tuple[Tensor, Tensor]:
    path = _find(variant, folder, f"{split}-images-idx3-ubyte")
    images = _read_idx(path)
    if images.shape[1:] != (_SIDE, _SIDE):
        raise SimulationError(
            f"{path} has shape {images.shape}: expected images of {_SIDE} x {_SIDE}."
        )
    path = _find(variant, folder, f"{split}-labels-idx1-ubyte")
    labels = checked_labels(path, _read_idx(path), len(images), num_classes=10)
    return _standardized(images, variant), torch.from_numpy(labels)


def _find(variant: _Variant, folder: Path, name: str) -> Path:
    """Return the path of the gzipped file, or else of the uncompressed one."""
    found = find_files(folder, [f"{name}.gz", name])
    if not found:
        raise SimulationError(
            f"{variant.name} not found: {folder} has no {name}.gz; put the four idx "
            f".gz files there, set {DATA_VARIABLE} to a folder that contains "
            f"{variant.name.lower()}/, or unset it to download the dataset."
        )
    return found[0]


def _read_idx(path: Path) -> NDArray[np.uint8]:
    data = read_unpacked(path)
    if len(data) < 4 or data[:3] != bytes([0, 0, _IDX_UINT8]):
        raise SimulationError(f"{path} is not an idx file of bytes.")
    header_size = 4 + 4 * data[3]
    shape = [int.from_bytes(data[i : i + 4], "big") for i in range(4, header_size, 4)]
    if len(data) - header_size != math.prod(shape):
        raise SimulationError(
            f"{path} is corrupted: its header declares {math.prod(shape)} bytes of "
            f"data, found {max(len(data) - header_size, 0)}."
        )
    return np.frombuffer(data, dtype=np.uint8, offset=header_size).reshape(shape)


def _standardized(images: NDArray[np.uint8], variant: _Variant) -> Tensor:
    pixels = torch.from_numpy(images.astype(np.float32)[:, None])
    return pixels.div_(255).sub_(variant.mean).div_(variant.deviation)
