"""Read an NPZ file with keys in the usual spellings, without unpickling."""

import math
import re
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from zipfile import ZipFile, is_zipfile

import numpy as np
from numpy.lib import format as npy

from ...errors import SimulationError
from .labels import read_labels
from .raw import TEST_NAMES, TRAIN_NAMES, RamBudget, Role, Split
from .splitting import SPLIT_NOTE, choose_test_samples

_SAMPLES = ("x", "images", "data", "features", "image", "inputs")
_LABELS = ("y", "labels", "targets", "label", "target")
#: The keys of Keras and MedMNIST, which win if a file has several spellings.
_PREFERRED = (("x_{}", "y_{}"), ("{}_images", "{}_labels"))

#: The keys of a set's samples and labels.
type _Keys = tuple[str, str]


def read_npz(path: Path, role: Role, notes: list[str]) -> tuple[Split, Split]:
    """Return the training set and the test set, and note how they were chosen."""
    if not is_zipfile(path):
        raise SimulationError(
            "expected an NPZ archive, found another format or an incomplete file; "
            "write it with numpy.savez."
        )
    with np.load(path, allow_pickle=False) as file:
        sets = _choose_sets(file.files, role, notes)
        keys = [key for pair in sets.values() for key in pair]
        needs_split = len(sets) == 1 and role is Role.PARTITIONED
        _check_headers(file.zip, keys, num_copies=2 if needs_split else 1)
        splits = [
            Split(f"{name} ({x}, {y})", file[x], file[y])
            for name, (x, y) in sets.items()
        ]
        if ignored := [key for key in file.files if key not in keys]:
            notes.append(f"ignored {', '.join(ignored)}")
    if needs_split:
        notes.append(SPLIT_NOTE)
        return _split_by_class(splits[0])
    return splits[0], splits[-1]


def _choose_sets(found: list[str], role: Role, notes: list[str]) -> dict[str, _Keys]:
    """Return the keys of one or two sets, by the set's name in messages."""
    sets = {}
    if train := _find_keys(found, (*TRAIN_NAMES, "")):
        sets["training set"] = train
    if role is not Role.SITE and (test := _find_keys(found, TEST_NAMES)):
        sets["test set"] = test
        if "test" not in test[0].lower():
            notes.append(f"{' and '.join(test)} serve as the test set")
    if not sets or (not train and role is not Role.SERVER):
        raise SimulationError(
            "expected training samples and labels under keys such as x_train and "
            "y_train, train_images and train_labels, or x and y, found "
            f"{', '.join(found) or 'none'}; name the arrays, as in "
            "numpy.savez(file, x=samples, y=labels)."
        )
    return sets


def _find_keys(found: list[str], set_names: Iterable[str]) -> _Keys | None:
    """Return the keys of the first of the named sets that the file has."""
    spellings = {key.lower(): key for key in sorted(found)}
    for name in set_names:
        for patterns in _PREFERRED:
            x, y = (spellings.get(pattern.format(name)) for pattern in patterns)
            if x and y:
                return x, y
        x, y = _find_key(found, name, _SAMPLES), _find_key(found, name, _LABELS)
        if x and y:
            return x, y
        if x or y:
            missing = f"{'y' if x else 'x'}_{name}".rstrip("_")
            raise SimulationError(
                f"missing {missing}: expected {'labels' if x else 'samples'} for "
                f"{x or y}, found the keys {', '.join(found)}."
            )
    return None


def _find_key(found: list[str], set_name: str, words: Iterable[str]) -> str | None:
    """Return the key that joins a set's name and a word, such as ``trainX``."""
    wanted = {key for word in words for key in (set_name + word, word + set_name)}
    keys = [key for key in found if re.sub(r"[\W_]", "", key.lower()) in wanted]
    if len(keys) > 1:
        raise SimulationError(
            f"the keys {' and '.join(keys)} are ambiguous: expected one array of "
            "samples and one of labels for each set; save only those."
        )
    return keys[0] if keys else None


def _split_by_class(whole: Split) -> tuple[Split, Split]:
    is_test = choose_test_samples(read_labels(whole), whole.name)
    train, test = (
        replace(whole, samples=whole.samples[chosen], labels=whole.labels[chosen])
        for chosen in (~is_test, is_test)
    )
    return train, test


def _check_headers(archive: ZipFile, keys: list[str], num_copies: int) -> None:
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
        budget.reserve(math.prod(shape), dtype, num_copies)
