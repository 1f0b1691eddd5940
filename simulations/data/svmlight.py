"""Parse the LIBSVM format, ``label column:value ...``, with row numbers in errors."""

import bisect
import io
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from ..errors import SimulationError
from .reading import read_lines, strip_comment

# A value with a decimal comma, such as 0,5. In 1,234 the comma could be a thousands
# separator, so that form does not count.
_DECIMAL_COMMA = re.compile(r":[+-]?(0,\d+|\d+,(\d{1,2}|\d{4,}))(?!\S)")

_FAILURES = (ValueError, OverflowError)


@dataclass(frozen=True)
class Samples:
    """The samples of a file, with their row numbers.

    Attributes
    ----------
    path : Path
        The file.
    rows : list[int]
        Row of each sample, counted from 1.
    labels : NDArray[np.float64]
        Label of each sample, a finite number.
    sample, column, value : NDArray
        For each stored entry: its sample index from 0, its column as numbered in the
        file, and its value, a finite float32.
    """

    path: Path
    rows: list[int]
    labels: NDArray[np.float64]
    sample: NDArray[np.int64]
    column: NDArray[np.int64]
    value: NDArray[np.float32]

    def refuse(self, sample: int | np.integer, reason: str) -> NoReturn:
        """Raise an error that names the file and the row of a sample."""
        raise SimulationError(f"{self.path}, row {self.rows[sample]}: {reason}.")


def read_samples(path: Path) -> Samples:
    """Read a file in LIBSVM format, which may be gzipped and must not be empty.

    Numbers may have decimal commas.
    """
    lines = [strip_comment(line).strip() for line in read_lines(path)]
    rows = [row for row, line in enumerate(lines, 1) if line]
    if not rows:
        raise SimulationError(f"{path} has no rows.")
    text = "\n".join(lines[row - 1] for row in rows)
    if "." not in text and _DECIMAL_COMMA.search(text):
        text = text.replace(",", ".")
    found, labels = _parsed(path, rows, text.encode().split(b"\n"))
    with np.errstate(over="ignore"):  # infinity is rejected below
        value = found.data.astype(np.float32)
    samples = Samples(path, rows, labels, found.row, found.col, value)
    for i in np.flatnonzero(~np.isfinite(labels)):
        samples.refuse(i, f"expected a number as label, found {labels[i]}")
    for i in np.flatnonzero(~np.isfinite(value)):
        reason = f"expected a finite float32 in column {found.col[i]}"
        samples.refuse(found.row[i], f"{reason}, found {found.data[i]}")
    return samples


def _parsed(path: Path, rows: list[int], lines: list[bytes]) -> tuple[Any, Any]:
    """Return a sparse matrix, with the file's column numbers, and the labels."""
    try:
        matrix, labels = _parse(b"\n".join(lines))
    except _FAILURES as error:
        # The parser does not report the position, so search for it.
        row = _first_failing(lines, b"\n")
        words = lines[row].split()
        word = words[_first_failing(words, b" ")].decode()
        raise SimulationError(
            f"{path}, row {rows[row]}: expected a label and pairs column:value with "
            f"increasing columns, found {word!r} ({error})."
        ) from error
    return matrix.tocoo(), labels


def _parse(text: bytes) -> tuple[Any, Any]:
    # Imported here, because the other datasets do not need it.
    from sklearn.datasets import load_svmlight_file

    text = text.replace(b"#", b"?")  # or it would take an error cell for a comment
    return load_svmlight_file(io.BytesIO(text), zero_based=True)


def _first_failing(parts: list[bytes], separator: bytes) -> int:
    """Return the index of the first part that makes parsing fail, by bisection."""

    def fails(last: int) -> bool:
        try:
            _parse(separator.join(parts[: last + 1]))
        except _FAILURES:
            return True
        return False

    return bisect.bisect_left(range(len(parts)), True, key=fails)
