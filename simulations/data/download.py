"""Download the files of datasets, and check them before they enter the cache."""

from __future__ import annotations

import hashlib
import os
import sys
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ..errors import SimulationError
from .transfer import describe_failure, fetch_file


def cache_folder() -> Path:
    """Return the folder into which datasets are downloaded."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache.expanduser() / "fl-lowrank"


@dataclass(frozen=True)
class RemoteFile:
    """A published file, with the addresses of its mirrors.

    A file without a confirmed `md5` has a `check`, which raises if a copy is invalid.
    """

    addresses: Sequence[str]
    md5: str | None = None
    check: Callable[[Path], None] | None = None

    @property
    def name(self) -> str:
        """Name of the file."""
        return self.addresses[0].rpartition("/")[2]


def download_file(file: RemoteFile, folder: Path) -> None:
    """Download a file from the first mirror that works, unless `folder` has it intact.

    If all mirrors fail, `SimulationError` gives the reason for each.
    """
    path, reasons = folder / file.name, []
    with suppress(OSError):  # a missing or unreadable copy is replaced
        if file.md5 is not None and _compute_md5(path) == file.md5:
            return
    for address in file.addresses:
        try:
            _download_from(address, file, path)
            return
        except Exception as error:  # whatever the network layer raised
            reasons.append(describe_failure(error))
    raise SimulationError("; ".join(dict.fromkeys(reasons)))


def _download_from(address: str, file: RemoteFile, path: Path) -> None:
    print(f"Downloading {address} to {path.parent}", file=sys.stderr)
    path.parent.mkdir(parents=True, exist_ok=True)
    # The name is unique, because other processes may be downloading the same file.
    temporary = path.with_name(f"{path.name}.{uuid.uuid4().hex[:12]}.part")
    was_missing = not os.path.exists(path)
    try:
        fetch_file(address, temporary, partial(_check_copy, file))
        # Windows cannot replace a copy that another process has finished and opened.
        if not (was_missing and os.path.exists(path)):
            temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def _check_copy(file: RemoteFile, path: Path) -> None:
    if file.md5 is not None and _compute_md5(path) != file.md5:
        raise SimulationError(
            f"expected a file with MD5 {file.md5}, found {path.stat().st_size:,} bytes "
            "with another checksum."
        )
    if file.check is not None:
        file.check(path)


def _compute_md5(path: Path) -> str:
    create = partial(hashlib.md5, usedforsecurity=False)  # FIPS systems require this
    with path.open("rb") as file:
        return hashlib.file_digest(file, create).hexdigest()
