"""Download the files of datasets, and check them before they enter the cache."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from fl_lowrank.runtime.files import temporary_folder

from ..errors import SimulationError

_NUM_RETRIES = 3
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
    import pooch  # slow to import, and clients rarely download

    path, reasons = folder / file.name, []
    with suppress(OSError):  # a missing or unreadable copy is replaced
        if file.md5 is not None and pooch.file_hash(path, "md5") == file.md5:
            return
    for address in file.addresses:
        try:
            _download_from(address, file, path)
            return
        except Exception as error:  # whatever the network layer raised
            reasons.append(_describe_failure(error))
    raise SimulationError("; ".join(dict.fromkeys(reasons)))


def _download_from(address: str, file: RemoteFile, path: Path) -> None:
    import pooch

    path.parent.mkdir(parents=True, exist_ok=True)
    was_missing = not os.path.exists(path)
    # In the cache itself, pooch would keep a damaged file that has no checksum.
    with temporary_folder(path.parent, ".download-") as folder:
        copy = pooch.Pooch(
            folder,
            base_url="",
            registry={file.name: file.md5 and f"md5:{file.md5}"},
            urls={file.name: address},
            retry_if_failed=_NUM_RETRIES,
        ).fetch(file.name, downloader=partial(_transfer, file))
        # Windows cannot replace a copy that another process has finished and opened.
        if not (was_missing and os.path.exists(path)):
            os.replace(copy, path)


def _transfer(file: RemoteFile, address: str, output: str, _: object) -> None:
    """Make one attempt for pooch, which tries again after a `ValueError`."""
    from .transfer import save_response  # imports requests, which is slow too

    os.remove(output)  # pooch has made it private, but users may share a cache
    save_response(address, Path(output))
    if file.check is not None:
        try:
            file.check(Path(output))
        except SimulationError as error:
            raise ValueError(str(error)) from error


def _describe_failure(error: Exception) -> str:
    """Return an error as one short, printable line, since it may quote the server."""
    text = (str(error) or type(error).__name__)[:_MAX_REASON_LENGTH]
    return "".join(c if c.isprintable() else " " for c in text).strip(". ")
