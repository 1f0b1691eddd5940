"""Read a custom dataset once, and share it with the processes of a run."""

import functools
import hashlib
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from ...errors import SimulationError
from ...settings.environment import set_variable
from ...settings.sources import (
    explain_errors,
    is_npz,
    is_other_file,
    is_source,
    is_table,
    open_source,
    require_file,
    split_source,
)
from ..dataset import SPLIT_SEED
from .dataset import CustomDataset
from .labels import Classes, convert_labels, convert_owners
from .npz import read_npz
from .pytorch import read_datasets
from .raw import LOADING_ADVICE, LOCAL_TABLE_ERROR, Array, Role, Split
from .samples import Conversion, list_warnings, read_samples

#: Names the folder of `share_datasets`.
_FOLDER_VARIABLE = "FL_LOWRANK_SHARED_DATASETS"


@functools.cache
def load_custom_dataset(source: str, role: Role = Role.PARTITIONED) -> CustomDataset:
    """Read and check the data of a table, an NPZ file or a function."""
    if role is Role.PARTITIONED and (folder := os.environ.get(_FOLDER_VARIABLE)):
        with suppress(FileNotFoundError):
            fields = torch.load(_locate(folder, source), mmap=True, weights_only=True)
            fields["conversion"] = Conversion(**fields["conversion"])
            fields["classes"] = Classes(**fields["classes"])
            return CustomDataset(**fields)
    if is_table(source):
        with explain_errors("dataset", source):
            return _load_table(source, role)
    if is_npz(source):
        with explain_errors("dataset", source):
            notes: list[str] = []
            train, test = read_npz(require_file(source), role, notes)
            return _build_dataset(train, test, None, {}, role, notes)
    if is_other_file(source):
        raise SimulationError(
            f"dataset {source}: expected a table (.csv, .tsv, .txt or .data), an NPZ "
            f"file or a function. {LOADING_ADVICE}"
        )
    with open_source("dataset", source, SPLIT_SEED) as load:
        notes = ["samples are read once, so random augmentation is not repeated"]
        return _build_dataset(*read_datasets(load(), role, notes), role, notes)


def _load_table(source: str, role: Role) -> CustomDataset:
    from .table import explain_memory_errors, read_table

    if role is not Role.PARTITIONED:
        raise SimulationError(LOCAL_TABLE_ERROR)
    path = require_file(source)
    with explain_memory_errors(path):
        table = read_table(path, label_name=split_source(source)[1])
        names = dict(enumerate(table.class_names))
        data = _build_dataset(table.train, table.test, None, names, role, table.notes)
    return replace(data, warnings=table.warnings, columns=table.columns)


def _build_dataset(
    train: Split,
    test: Split,
    owners: Array | None,
    names: Mapping[Any, str],
    role: Role,
    reading_notes: list[str],
) -> CustomDataset:
    notes: list[str] = []
    train_x, test_x, conversion = read_samples(train, test)
    train_y, test_y, classes = convert_labels(train, test, names, role, notes)
    numbers = None if owners is None else convert_owners(owners, len(train_y), notes)
    return CustomDataset(
        train_x,
        train_y,
        test_x,
        test_y,
        len(classes.labels),
        numbers,
        conversion=conversion,
        classes=classes,
        notes=(*notes, *reading_notes),
        warnings=list_warnings(train),
    )


@contextmanager
def share_datasets(names: Iterable[str]) -> Iterator[None]:
    """Store the custom datasets among `names` for the processes that the block starts.

    These processes map one file, so they have the same samples and share their RAM. A
    process that finds no file, as on a cluster, reads the source itself.
    """
    with tempfile.TemporaryDirectory(prefix="flr-datasets-") as folder:
        for source in set(filter(is_source, names)):
            data = load_custom_dataset(source, Role.PARTITIONED)
            fields = vars(data) | {
                "conversion": vars(data.conversion),
                "classes": vars(data.classes),
            }
            try:
                torch.save(fields, _locate(folder, source))
            except (OSError, RuntimeError) as error:
                raise SimulationError(
                    f"dataset {source}: the samples could not be written to "
                    f"{folder} ({error}); set TMPDIR to a folder with more space."
                ) from error
        with set_variable(_FOLDER_VARIABLE, folder):
            yield


def _locate(folder: str, source: str) -> Path:
    return Path(folder, f"{hashlib.sha256(os.fsencode(source)).hexdigest()}.pt")
