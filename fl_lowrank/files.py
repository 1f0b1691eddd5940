"""Atomic file writes: after a crash, a file has either its old or its new contents."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from .system import retry_while_in_use, sync_folder

#: Environment variable that names the folder for client state.
STATE_FOLDER_VARIABLE = "FL_LOWRANK_MEMORY_DIR"
#: Suffix of files that are being written.
TEMPORARY = ".tmp"
_BUFFER_BYTES = 1 << 16
_FSYNC_UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)
_OUT_OF_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


def write_atomically(
    path: Path, parts: Iterable[bytes | memoryview], *, durable: bool = True
) -> None:
    """Replace a file, so that a crash at any time leaves the old or the new version.

    Parameters
    ----------
    path : Path
        Path of the file. On POSIX systems, only its owner can access the new file.
    parts : iterable
        The contents, in order.
    durable : bool
        Whether to flush the file to disk before returning, so that it survives a power
        loss. This has no effect on file systems that do not support it.

    Raises
    ------
    OSError
        If the file cannot be written; the old version is then unchanged.
    """
    fd, name = tempfile.mkstemp(TEMPORARY, "", path.parent)  # mode 0600
    temporary = Path(name)
    try:
        with open(fd, "wb", buffering=_BUFFER_BYTES) as file:
            file.writelines(parts)
            file.flush()
            if durable:
                _sync_file(fd)
        retry_while_in_use(lambda: temporary.replace(path))
    except BaseException:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)
        raise
    if durable:
        sync_folder(path.parent)


def is_out_of_space(error: OSError) -> bool:
    """Return whether an error means a full disk, an exceeded quota or a size limit."""
    return error.errno in _OUT_OF_SPACE


def describe_write_error(
    path: Path, parts: Sequence[bytes | memoryview], error: OSError
) -> str:
    """Describe a failed write: the path, the size of the contents and the reason."""
    size = sum(memoryview(part).nbytes for part in parts)
    return f"{path} of {size} bytes ({error.strerror or error})"


def _sync_file(fd: int) -> None:
    """Flush a file to disk; raise if that fails, but not if it is unsupported."""
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in _FSYNC_UNSUPPORTED:
            raise
