"""Read an NPZ file with the keys of Keras or MedMNIST, without unpickling."""

from __future__ import annotations

import math
from pathlib import Path
from zipfile import ZipFile, is_zipfile

import numpy as np
from numpy.lib import format as npy

from ...errors import SimulationError
from .raw import RamBudget, Split

_KERAS = ("x_train", "y_train", "x_test", "y_test")
_MEDMNIST = ("train_images", "train_labels", "test_images", "test_labels")


def read_npz(path: Path, notes: list[str]) -> tuple[Split, Split]:
    """Return the training set and the test set, and note the keys that are ignored."""
    if not is_zipfile(path):
        raise SimulationError(
            "expected an NPZ archive, found another format or an incomplete file; "
            "write it with numpy.savez."
        )
    with np.load(path, allow_pickle=False) as file:
        keys = _choose_keys(file.files)
        _check_headers(file.zip, keys)
        train_x, train_y, test_x, test_y = (file[key] for key in keys)
        if ignored := [key for key in file.files if key not in keys]:
            notes.append(f"ignored {', '.join(ignored)}")
    return (
        Split(f"training set ({keys[0]}, {keys[1]})", train_x, train_y),
        Split(f"test set ({keys[2]}, {keys[3]})", test_x, test_y),
    )


def _choose_keys(found: list[str]) -> list[str]:
    """Return the four keys as the file spells them, such as ``X_train``."""
    spellings = {key.lower(): key for key in sorted(found)}
    keys = max(_KERAS, _MEDMNIST, key=lambda keys: len(spellings.keys() & keys))
    if missing := [key for key in keys if key not in spellings]:
        raise SimulationError(
            f"missing {', '.join(missing)}: expected the keys {', '.join(_KERAS)}, or "
            f"{', '.join(_MEDMNIST)}, found {', '.join(found) or 'none'}."
        )
    return [spellings[key] for key in keys]


def _check_headers(archive: ZipFile, keys: list[str]) -> None:
    """Reject pickles and arrays that exceed the RAM, before any array is read."""
    budget = RamBudget()
    for key in keys:
        with archive.open(f"{key}.npy") as member:
            if npy.read_magic(member) == (1, 0):
                shape, _, dtype = npy.read_array_header_1_0(member)
            else:
                shape, _, dtype = npy.read_array_header_2_0(member)
        if dtype.hasobject:
            raise SimulationError(
                f"{key} holds pickled Python objects, which are never loaded; save "
                "text with astype(str), and samples as numbers of one shape."
            )
        budget.reserve(math.prod(shape), dtype.itemsize)
