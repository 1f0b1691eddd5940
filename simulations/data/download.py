"""Download the files of datasets, and check them before they enter the cache."""

from __future__ import annotations

import os
import socket
import sys
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ..errors import SimulationError

#: How long a server may send nothing. A slow download may take any time.
_TIMEOUT_SECONDS = 30.0
_TIMEOUT_LOCK = threading.Lock()
_MAX_REASON_LENGTH = 300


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
    # Imported here, because importing torchvision takes seconds in each process.
    from torchvision.datasets.utils import check_integrity

    path, reasons = folder / file.name, []
    for address in file.addresses:
        try:
            if file.md5 is None or not check_integrity(path, file.md5):
                _download_from(address, file, path)
            return
        except Exception as error:  # whatever the network layer raised
            reasons.append(_describe_failure(error))
    raise SimulationError("; ".join(dict.fromkeys(reasons)))


def _download_from(address: str, file: RemoteFile, path: Path) -> None:
    print(f"Downloading {address} to {path.parent}", file=sys.stderr)
    # The name is unique, because other processes may be downloading the same file.
    temporary = path.with_name(f"{path.name}.{uuid.uuid4().hex[:12]}.part")
    was_missing = not path.exists()
    try:
        _fetch_file(address, temporary, file.md5)
        if file.check is not None:
            file.check(temporary)
        # Windows cannot replace a copy that another process has finished and opened.
        if not (was_missing and path.exists()):
            temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def _fetch_file(address: str, path: Path, md5: str | None) -> None:
    from torchvision.datasets.utils import download_url

    try:
        with _set_socket_timeout():
            download_url(address, path.parent, path.name, md5)
    except RuntimeError as error:
        if md5 is None or not path.exists():
            raise
        raise SimulationError(
            f"expected a file with MD5 {md5}, found {path.stat().st_size:,} bytes with "
            "another checksum."
        ) from error


@contextmanager
def _set_socket_timeout() -> Iterator[None]:
    """Give new sockets a timeout, for which torchvision has no argument."""
    with _TIMEOUT_LOCK:
        before = socket.getdefaulttimeout()
        socket.setdefaulttimeout(_TIMEOUT_SECONDS)
        try:
            yield
        finally:
            socket.setdefaulttimeout(before)


def _describe_failure(error: Exception) -> str:
    """Return an error as one short, printable line, since it may quote the server."""
    text = (str(error) or type(error).__name__)[:_MAX_REASON_LENGTH]
    return "".join(c if c.isprintable() else " " for c in text).strip(". ")
