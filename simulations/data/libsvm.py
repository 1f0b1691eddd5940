"""Binary classification sets of the LIBSVM collection.

References
----------
C.-C. Chang, C.-J. Lin, "LIBSVM: a library for support vector machines", ACM TIST
2(3), 2011. https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary.html
"""

import logging
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from ..errors import SimulationError
from .dataset import SPLIT_SEED, Dataset
from .download import RemoteFile
from .locating import DatasetFiles, Layout
from .reading import find_files, read_lines
from .svmlight import Samples, read_samples

logger = logging.getLogger("flwr")

_TEST_SHARE = 0.2
_MIN_ROWS = 5  # so that the test set has at least one row
_ADDRESS = "https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/"
_MD5 = {
    "mushrooms": "2a52251de564d72e772b25211a84f5f8",
    "a9a": "fb3596510d780aaf76a06dc721d49662",
    "w8a": "05cdbfad8de0af3887c0e6f42fddc32b",
}
#: For files without a confirmed checksum: the number of rows, and of entries per row.
_COUNTS = {"phishing": (11_055, 30)}


def load_libsvm(name: str, *, num_features: int, frequent: tuple[int, ...]) -> Dataset:
    """Load a LIBSVM dataset, with a fixed random 80/20 train/test split.

    The file may omit the last columns. `frequent` lists 1-based columns that are set in
    many samples while the preceding column is set in few. They reveal whether a
    re-exported file numbers its columns from 0.
    """
    names = [f"{name}.txt.gz", f"{name}.txt", name]

    def read(paths: Sequence[Path]) -> Dataset:
        (path,) = paths
        _check_equal_content(find_files(path.parent, names))
        return _build_dataset(read_samples(path), num_features, frequent)

    def check(path: Path) -> None:
        samples = read_samples(path)
        _check_complete(samples, *_COUNTS[name])
        _build_dataset(samples, num_features, frequent)  # checks labels and columns

    md5 = _MD5.get(name)
    remote = RemoteFile([_ADDRESS + name], md5, check if md5 is None else None)
    layout = Layout([names], read)
    return DatasetFiles(
        f"dataset {name!r}", "libsvm", [layout], lambda: [remote]
    ).read()


def _check_complete(samples: Samples, num_rows: int, num_entries: int) -> None:
    """Check that a download has all rows, and `num_entries` entries in each."""
    if len(samples.rows) != num_rows:
        raise SimulationError(
            f"expected {num_rows:,} rows, found {len(samples.rows):,}."
        )
    counts = np.bincount(samples.sample, minlength=num_rows)
    for i in np.flatnonzero(counts != num_entries):
        raise SimulationError(
            f"expected {num_entries} entries in row {samples.rows[i]}, found "
            f"{counts[i]}."
        )
    # The counts do not change if the file is cut within its last number.
    if read_lines(samples.path)[-1]:
        raise SimulationError("expected a line break after the last row, found none.")


def _build_dataset(
    samples: Samples, num_features: int, frequent: tuple[int, ...]
) -> Dataset:
    if len(samples.rows) < _MIN_ROWS:
        raise SimulationError(
            f"{samples.path} has {len(samples.rows)} rows: expected {_MIN_ROWS} or "
            "more."
        )
    x = torch.from_numpy(_dense(samples, num_features, frequent))
    y = torch.from_numpy(_classes(samples))
    order = torch.from_numpy(np.random.default_rng(SPLIT_SEED).permutation(len(y)))
    test, train = order.tensor_split([int(len(y) * _TEST_SHARE)])
    return Dataset(x[train], y[train], x[test], y[test], num_classes=2)


def _dense(
    samples: Samples, num_features: int, frequent: tuple[int, ...]
) -> NDArray[np.float32]:
    first = _first_column(samples, num_features, frequent)
    column = samples.column - first
    for i in np.flatnonzero(column >= num_features):
        reason = f"found column {samples.column[i]}, counted from {first}"
        samples.refuse(samples.sample[i], f"expected {num_features} columns, {reason}")
    x = np.zeros((len(samples.labels), num_features), np.float32)
    x[samples.sample, column] = samples.value
    return x


def _first_column(
    samples: Samples, num_features: int, frequent: tuple[int, ...]
) -> int:
    """Return a file's first column index: 1 as in the original files, or 0."""
    lowest = samples.column.min(initial=num_features)
    highest = samples.column.max(initial=0)
    if lowest == 0 or highest >= num_features:
        return int(lowest > 0)
    here, before = (
        np.isin(samples.column, np.subtract(frequent, shift)).sum() for shift in (0, 1)
    )
    if here == before:
        logger.warning(
            "%s uses columns %d to %d of %d; assuming that they are counted from 1. "
            "If they are counted from 0, add 0:0 to the first row.",
            samples.path, lowest, highest, num_features,
        )  # fmt: skip
    return int(here >= before)


def _classes(samples: Samples) -> NDArray[np.int64]:
    labels, first, classes, counts = np.unique(
        samples.labels, return_index=True, return_inverse=True, return_counts=True
    )
    if len(labels) != 2:
        rarest = counts.argmin()
        found = ", ".join(f"{label:g}" for label in labels[:5])
        samples.refuse(
            first[rarest],
            f"expected one of two labels, found {labels[rarest]:g}; the file has "
            f"{found}",
        )
    return classes.astype(np.int64)


def _check_equal_content(found: Sequence[Path]) -> None:
    if len(found) > 1 and len({_content(path) for path in found}) > 1:
        raise SimulationError(
            f"{' and '.join(map(str, found))} differ: remove all but the one to use."
        )


def _content(path: Path) -> tuple[str, ...]:
    return tuple(line.strip() for line in read_lines(path) if line.strip())
