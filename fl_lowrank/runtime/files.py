"""Atomic file writes: after a crash, a file has either its old or its new contents."""

import errno
import os
import secrets
import shutil
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from .system import retry_while_in_use, sync_folder

#: Environment variable that names the folder for client state.
STATE_FOLDER_VARIABLE = "FL_LOWRANK_MEMORY_DIR"
#: Suffix of files that are being written.
TEMPORARY = ".tmp"
_PREFIX = "fl-lowrank-"
#: No write takes this long, so an older temporary file is that of a killed process.
_MAX_WRITE_SECONDS = 86_400.0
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
    fd, temporary = _create_temporary(path)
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


def remove_leftovers(folder: Path, name: str = "") -> None:
    """Remove the files that killed processes left half-written in a folder.

    Other processes may be writing there, so a file is removed only after a day, or at
    once if it was to replace the file ``name``, which only the caller writes.
    """
    with suppress(OSError):  # a leftover only takes disk space
        for path in folder.glob(f"{_PREFIX}*{TEMPORARY}"):
            with suppress(OSError):
                is_old = time.time() - path.lstat().st_mtime > _MAX_WRITE_SECONDS
                if is_old or path.name.startswith(_prefix_of(name)):
                    path.unlink()


def is_out_of_space(error: OSError) -> bool:
    """Return whether an error means a full disk, an exceeded quota or a size limit."""
    return error.errno in _OUT_OF_SPACE


def describe_write_error(
    path: Path, parts: Sequence[bytes | memoryview], error: OSError
) -> str:
    """Describe a failed write: the path, the size of the contents and the reason."""
    size = sum(memoryview(part).nbytes for part in parts)
    return f"{path} of {size} bytes ({error.strerror or error})"


@contextmanager
def temporary_folder(parent: Path, prefix: str) -> Iterator[Path]:
    """Create a folder for the length of a block."""
    folder = parent / f"{prefix}{secrets.token_hex(8)}"
    folder.mkdir()
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def name_temporary_file(path: Path) -> Path:
    """Return a random path next to ``path``, which `remove_leftovers` recognizes."""
    return path.parent / f"{_prefix_of(path.name)}{secrets.token_hex(8)}{TEMPORARY}"


def _create_temporary(path: Path) -> tuple[int, Path]:
    """Create a private file to replace ``path``; return its descriptor and its path."""
    temporary = name_temporary_file(path)
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | getattr(os, "O_BINARY", 0)
    return os.open(temporary, flags, 0o600), temporary


def _prefix_of(name: str) -> str:
    # A hash, because the name itself may be as long as the file system allows.
    return f"{_PREFIX}{zlib.crc32(os.fsencode(name)):08x}"


def _sync_file(fd: int) -> None:
    """Flush a file to disk; raise if that fails, but not if it is unsupported."""
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in _FSYNC_UNSUPPORTED:
            raise
