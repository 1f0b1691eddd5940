"""Read a custom dataset once, and share it with the processes of a run."""

from __future__ import annotations

import functools
import hashlib
import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import torch

from ...errors import SimulationError
from ...sources import explain_errors, is_npz, is_source, open_source, require_file
from ..dataset import SPLIT_SEED, Dataset
from .labels import convert_labels, convert_owners
from .npz import read_npz
from .pytorch import read_datasets
from .raw import Array, Split
from .samples import convert_samples

#: Names the folder of `share_datasets`.
_FOLDER_VARIABLE = "FL_LOWRANK_SHARED_DATASETS"


@functools.cache
def load_custom_dataset(source: str) -> Dataset:
    """Read and convert the data of an NPZ file or a function."""
    if folder := os.environ.get(_FOLDER_VARIABLE):
        with suppress(FileNotFoundError):
            path = _locate(folder, source)
            return Dataset(**torch.load(path, mmap=True, weights_only=True))
    if is_npz(source):
        with explain_errors("dataset", source):
            notes: list[str] = []
            return _convert(*read_npz(require_file(source), notes), None, notes)
    with open_source("dataset", source, SPLIT_SEED) as load:
        notes = ["samples are read once, so random augmentation is not repeated"]
        return _convert(*read_datasets(load()), notes)


def _convert(
    train: Split, test: Split, owners: Array | None, reading_notes: list[str]
) -> Dataset:
    notes: list[str] = []
    train_x, test_x = convert_samples(train, test, notes)
    train_y, test_y, num_classes = convert_labels(train, test, notes)
    numbers = None if owners is None else convert_owners(owners, len(train_y), notes)
    sizes = (
        f"{len(train_y):,} training and {len(test_y):,} test samples of shape "
        f"{tuple(train_x.shape[1:])} in {num_classes} classes"
    )
    description = "; ".join([sizes, *notes, *reading_notes])
    return Dataset(train_x, train_y, test_x, test_y, num_classes, numbers, description)


@contextmanager
def share_datasets(names: Iterable[str]) -> Iterator[None]:
    """Store the custom datasets among `names` for the processes that the block starts.

    These processes map one file, so they have the same samples and share their RAM. A
    process that finds no file, as on a cluster, reads the source itself.
    """
    with tempfile.TemporaryDirectory(prefix="flr-datasets-") as folder:
        for source in set(filter(is_source, names)):
            fields = vars(load_custom_dataset(source))
            try:
                torch.save(fields, _locate(folder, source))
            except (OSError, RuntimeError) as error:
                raise SimulationError(
                    f"dataset {source}: the converted samples could not be written to "
                    f"{folder} ({error}); set TMPDIR to a folder with more space."
                ) from error
        os.environ[_FOLDER_VARIABLE] = folder
        try:
            yield
        finally:
            del os.environ[_FOLDER_VARIABLE]


def _locate(folder: str, source: str) -> Path:
    return Path(folder, f"{hashlib.sha256(os.fsencode(source)).hexdigest()}.pt")
