"""Fashion-MNIST and MNIST: 60,000 and 10,000 grey images of 28 x 28 in ten classes.

References
----------
H. Xiao, K. Rasul, R. Vollgraf, "Fashion-MNIST: a Novel Image Dataset for
Benchmarking Machine Learning Algorithms", 2017, arXiv 1708.07747.

Y. LeCun, C. Cortes, C. Burges, "The MNIST Database of Handwritten Digits", 1998.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import SimulationError
from .dataset import Dataset, Preparation
from .download import RemoteFile
from .locating import DatasetFiles, Layout
from .reading import checked_labels, read_unpacked

_IDX_UINT8 = 0x08
_SIDE = 28
_FILES = (
    *("train-images-idx3-ubyte", "train-labels-idx1-ubyte"),
    *("t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte"),
)
#: The datasets by their first training labels, since their file names are equal.
_FIRST_LABELS: dict[tuple[int, ...], str] = {
    (9, 0, 0, 3, 0, 2, 7, 2): "Fashion-MNIST",
    (5, 0, 4, 1, 9, 2, 1, 3): "MNIST",
}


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
    torchvision_class = variant.name.replace("-", "")
    layout: Layout[Dataset] = Layout(
        [(f"{name}.gz", name) for name in _FILES],
        partial(_read_dataset, variant),
        accepts_at_top=lambda paths: _identify_dataset(paths) in (variant.name, None),
    )
    return DatasetFiles(
        variant.name,
        variant.name.lower(),
        [layout],
        partial(_list_remote_files, torchvision_class),
        torchvision_folder=f"{torchvision_class}/raw",
    ).read()


def _identify_dataset(paths: Sequence[Path]) -> str | None:
    _, train_labels, _, _ = paths
    return _FIRST_LABELS.get(tuple(_read_idx(train_labels).ravel()[:8].tolist()))


def _list_remote_files(torchvision_class: str) -> list[RemoteFile]:
    from torchvision import datasets  # slow to import

    published = getattr(datasets, torchvision_class)
    checksums = dict(published.resources)
    # Never fall back from HTTPS to HTTP. Fashion-MNIST is published only over HTTP.
    secure = [mirror for mirror in published.mirrors if mirror.startswith("https:")]
    mirrors = secure or published.mirrors
    return [
        RemoteFile([mirror + name for mirror in mirrors], checksums[name])
        for name in (f"{stem}.gz" for stem in _FILES)
    ]


def _read_dataset(variant: _Variant, paths: Sequence[Path]) -> Dataset:
    train_images, train_labels, test_images, test_labels = paths
    return Dataset(
        *_read_split(variant, train_images, train_labels),
        *_read_split(variant, test_images, test_labels),
        num_classes=10,
        class_names=variant.class_names,
        preparation=Preparation(False, 255, (variant.mean,), (variant.deviation,)),
    )


def _read_split(
    variant: _Variant, path: Path, label_path: Path
) -> tuple[Tensor, Tensor]:
    images = _read_idx(path)
    if images.shape[1:] != (_SIDE, _SIDE):
        raise SimulationError(
            f"{path} has shape {images.shape}: expected images of {_SIDE} x {_SIDE}."
        )
    labels = checked_labels(
        label_path, _read_idx(label_path), len(images), num_classes=10
    )
    return _standardized(images, variant), torch.from_numpy(labels)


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
