"""Read data files, tolerating changes made by browsers, editors and Windows."""

import gzip
import json
import os
import re
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..errors import SimulationError

_GZIP = b"\x1f\x8b"
#: A spreadsheet's error, such as #DIV/0!, #NAME? or #N/A. Excel translates these.
ERROR_CELL = re.compile(r"#[^\s#,;]+[!?]|#n[adv]\b|#[^\W\d]/[^\W\d]\b", re.IGNORECASE)


def strip_comment(line: str) -> str:
    """Remove what follows a #, unless that begins a spreadsheet's error."""
    content = line.partition("#")[0]
    return line if ERROR_CELL.match(line, len(content)) else content


def find_files(folder: Path, names: Iterable[str]) -> list[Path]:
    """Return the readable files in a folder that match `names`, in their order.

    `names` must be lower case; file names are matched case-insensitively. The folder
    need not exist.
    """
    try:
        entries = sorted(os.listdir(folder))
    except OSError:  # a folder may forbid a listing, and still give access to its files
        entries = []
    found: list[Path] = []
    for name in names:
        spellings = [entry for entry in entries if entry.lower() == name] or [name]
        paths = [folder / spelling for spelling in spellings]
        # Unlike `Path.is_file`, these do not raise for a link into a restricted folder.
        readable = [x for x in paths if os.path.isfile(x) and os.access(x, os.R_OK)]
        found += readable[-1:]  # lower case sorts last
    return found


def is_unreadable(path: Path) -> bool:
    """Return whether an entry exists, but is forbidden or is a link to nothing."""
    mode = os.X_OK if os.path.isdir(path) else os.R_OK
    return os.path.lexists(path) and not os.access(path, mode)


def read_unpacked(path: Path) -> bytes:
    """Read a file, and decompress it if its content is gzip, regardless of its name.

    Some browsers decompress a download but keep the .gz suffix.
    """
    try:
        data = path.read_bytes()
        return gzip.decompress(data) if data.startswith(_GZIP) else data
    except (OSError, EOFError, zlib.error) as error:
        raise SimulationError(f"{path} cannot be read: {error}.") from error


def read_lines(path: Path) -> list[str]:
    """Read the lines of a UTF-8, UTF-16 or UTF-32 file, which may be gzipped.

    Any line endings are accepted. Undecodable bytes are replaced, so that a later error
    can name their row.
    """
    data = read_unpacked(path)
    text = data.decode(json.detect_encoding(data), errors="replace")
    return text.replace("\r\n", "\n").replace("\r", "\n").split("\n")


def checked_labels(
    path: Path, labels: NDArray[Any], count: int, num_classes: int
) -> NDArray[np.int64]:
    """Check that there is one valid class label per image, and return the labels."""
    if labels.shape != (count,):
        raise SimulationError(
            f"{path} has labels of shape {labels.shape} for {count} images."
        )
    wrong = labels[~np.isin(labels, np.arange(num_classes))]
    if len(wrong):
        raise SimulationError(
            f"{path} has the label {wrong[0]}: expected 0 to {num_classes - 1}."
        )
    return labels.astype(np.int64)
