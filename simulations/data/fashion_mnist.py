"""Fashion-MNIST: 60,000 and 10,000 grey images of 28 x 28 in ten classes.

References
----------
H. Xiao, K. Rasul, R. Vollgraf, "Fashion-MNIST: a Novel Image Dataset for
Benchmarking Machine Learning Algorithms", 2017, arXiv 1708.07747.
"""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import SimulationError
from .dataset import DATA_VARIABLE, Dataset, data_folder
from .download import cache_folder, download
from .reading import checked_labels, find_files, read_unpacked

# Mean and standard deviation of the training pixels, scaled to [0, 1].
_MEAN, _DEVIATION = 0.2860, 0.3530
_IDX_UINT8 = 0x08
_SIDE = 28


def load_fashion_mnist() -> Dataset:
    """Load Fashion-MNIST from the data folder, or download it if none is set.

    Images are standardized, and have the shape (1, 28, 28).
    """
    if named := data_folder():
        return _read_dataset(named / "fashion-mnist")
    folder = cache_folder() / "FashionMNIST" / "raw"
    with suppress(SimulationError):  # the download is missing or incomplete
        return _read_dataset(folder)
    download("FashionMNIST", "the four idx .gz files in fashion-mnist/")
    return _read_dataset(folder)


def _read_dataset(folder: Path) -> Dataset:
    train_x, train_y = _read(folder, "train")
    test_x, test_y = _read(folder, "t10k")
    return Dataset(train_x, train_y, test_x, test_y, num_classes=10)


def _read(folder: Path, split: str) -> tuple[Tensor, Tensor]:
    path = _find(folder, f"{split}-images-idx3-ubyte")
    images = _read_idx(path)
    if images.shape[1:] != (_SIDE, _SIDE):
        raise SimulationError(
            f"{path} has shape {images.shape}: expected images of {_SIDE} x {_SIDE}."
        )
    path = _find(folder, f"{split}-labels-idx1-ubyte")
    labels = checked_labels(path, _read_idx(path), len(images), num_classes=10)
    return _standardized(images), torch.from_numpy(labels)


def _find(folder: Path, name: str) -> Path:
    """Return the path of the gzipped file, or else of the uncompressed one."""
    found = find_files(folder, [f"{name}.gz", name])
    if not found:
        raise SimulationError(
            f"Fashion-MNIST not found: {folder} has no {name}.gz; put the four idx "
            f".gz files there, set {DATA_VARIABLE} to a folder that contains "
            "fashion-mnist/, or unset it to download the dataset."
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


def _standardized(images: NDArray[np.uint8]) -> Tensor:
    pixels = torch.from_numpy(images.astype(np.float32)[:, None])
    return pixels.div_(255).sub_(_MEAN).div_(_DEVIATION)
