"""The files of CIFAR: the authors' archive, the batches in it, or WebP atlases.

An atlas is a lossless grid of images in row-major order. The stored benchmarks used
atlases, whose images are in another order than those of the authors' files.
"""

import io
import pickle
import tarfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..errors import SimulationError
from .download import RemoteFile
from .locating import DatasetFiles, Layout
from .reading import checked_labels, read_unpacked

#: Images of shape (n, 32, 32, 3), and their labels.
type _Images = tuple[NDArray[np.uint8], NDArray[np.int64]]
#: The training set and the test set.
type _Splits = tuple[_Images, _Images]

SIDE = 32
#: The folder in the authors' archive, by number of classes.
_FOLDERS = {10: "cifar-10-batches-py", 100: "cifar-100-python"}
#: The batches in that folder. The last one is the test set.
_BATCHES = {
    10: [*(f"data_batch_{i}" for i in range(1, 6)), "test_batch"],
    100: ["train", "test"],
}
_ATLAS_FILES = (
    *(f"train_{i}.webp" for i in range(1, 6)),
    *("train_labels.npy", "test.webp", "test_labels.npy"),
)
_ARRAY_NAMES = ("_reconstruct", "ndarray", "dtype")


def read_cifar(num_classes: int) -> _Splits:
    """Find or download CIFAR-10 or CIFAR-100, and return its images and labels."""
    atlases: Layout[_Splits] = Layout(
        [[name] for name in _ATLAS_FILES],
        partial(_read_atlases, num_classes),
        accepts_at_top=partial(_has_atlas_classes, num_classes),
    )
    batches: Layout[_Splits] = Layout(
        [[name] for name in _BATCHES[num_classes]], partial(_read_batches, num_classes)
    )
    archive: Layout[_Splits] = Layout(
        [[f"cifar-{num_classes}-python{suffix}" for suffix in (".tar.gz", ".tar")]],
        partial(_read_archive, num_classes),
    )
    return DatasetFiles(
        f"CIFAR-{num_classes}",
        f"cifar{num_classes}",
        [atlases, batches, archive],
        partial(_list_remote_files, num_classes),
        torchvision_folder=_FOLDERS[num_classes],
    ).read()


def _list_remote_files(num_classes: int) -> list[RemoteFile]:
    from torchvision import datasets  # slow to import

    published = getattr(datasets, f"CIFAR{num_classes}")
    return [RemoteFile([published.url], published.tgz_md5)]


def _read_archive(num_classes: int, paths: Sequence[Path]) -> _Splits:
    """Read the batches from the archive, without writing to its folder."""
    (path,) = paths
    batches = []
    try:
        with tarfile.TarFile(fileobj=io.BytesIO(read_unpacked(path))) as archive:
            for name in _BATCHES[num_classes]:
                member = f"{_FOLDERS[num_classes]}/{name}"
                file = archive.extractfile(member)
                content = b"" if file is None else file.read()
                batches.append(_parse_batch(content, path / member, num_classes))
    except (tarfile.TarError, KeyError) as error:
        raise SimulationError(f"{path} cannot be read: {error}.") from error
    return _join_batches(batches)


def _read_batches(num_classes: int, paths: Sequence[Path]) -> _Splits:
    return _join_batches(
        [_parse_batch(read_unpacked(path), path, num_classes) for path in paths]
    )


def _join_batches(batches: Sequence[_Images]) -> _Splits:
    *train, test = batches
    images, labels = zip(*train, strict=True)
    return (np.concatenate(images), np.concatenate(labels)), test


class _ArrayUnpickler(pickle.Unpickler):
    """Reads plain values and NumPy arrays, and calls nothing else."""

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] != "numpy" or name not in _ARRAY_NAMES:
            raise pickle.UnpicklingError(f"expected an array, found {module}.{name}")
        return super().find_class(module, name)


def _parse_batch(content: bytes, path: Path, num_classes: int) -> _Images:
    try:
        batch = _ArrayUnpickler(io.BytesIO(content), encoding="latin1").load()
        rows = np.asarray(batch["data"])
        labels = np.asarray(batch["labels" if "labels" in batch else "fine_labels"])
    except Exception as error:  # a damaged pickle can raise anything
        raise SimulationError(
            f"{path} cannot be read as a batch of CIFAR: {error!r}."
        ) from error
    if rows.dtype != np.uint8 or rows.shape[1:] != (3 * SIDE * SIDE,):
        raise SimulationError(
            f"{path} has {rows.dtype} values of shape {rows.shape}: expected rows of "
            f"{3 * SIDE * SIDE} bytes."
        )
    images = rows.reshape(-1, 3, SIDE, SIDE).transpose(0, 2, 3, 1)
    return images, checked_labels(path, labels, len(images), num_classes)


def _has_atlas_classes(num_classes: int, paths: Sequence[Path]) -> bool:
    """Tell the two datasets apart by their labels, since the file names are equal."""
    is_cifar10 = np.isin(_read_labels(paths[-1]), np.arange(10)).all()
    return num_classes == (10 if is_cifar10 else 100)


def _read_atlases(num_classes: int, paths: Sequence[Path]) -> _Splits:
    def read_split(atlases: Sequence[Path], labels: Path) -> _Images:
        images = np.concatenate([_read_atlas(path) for path in atlases])
        found = _read_labels(labels)
        return images, checked_labels(labels, found, len(images), num_classes)

    *train, train_labels, test, test_labels = paths
    return read_split(train, train_labels), read_split([test], test_labels)


def _read_labels(path: Path) -> NDArray[Any]:
    try:
        with path.open("rb") as file:
            return np.lib.format.read_array(file, allow_pickle=False)
    except (OSError, ValueError) as error:
        raise SimulationError(f"{path} cannot be read: {error}.") from error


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
    if height % SIDE or width % SIDE:
        raise SimulationError(
            f"{path} is {height} x {width} pixels: expected a grid of {SIDE} x "
            f"{SIDE} images."
        )
    grid = atlas.reshape(height // SIDE, SIDE, width // SIDE, SIDE, 3)
    return grid.transpose(0, 2, 1, 3, 4).reshape(-1, SIDE, SIDE, 3)
