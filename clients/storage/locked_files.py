"""Private folders and files, and file locks that are released when the holder dies.

On POSIX systems ``filelock`` uses ``flock``, as earlier releases of fl-lowrank did
directly, so processes of different releases exclude each other.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from io import BufferedReader
from pathlib import Path

from filelock import lock_descriptor, unlock_descriptor

from fl_lowrank.errors import ProtocolError, SettingError, WireError
from fl_lowrank.runtime.files import is_out_of_space
from fl_lowrank.runtime.system import open_no_follow, sync_folder

_POLL_SECONDS = 0.02
#: How often in a row a lock file may be found deleted. A broken mount stays stale.
_MAX_REOPENINGS = 100


@contextmanager
def require_usable_folder(
    folder: Path, setting: str, is_used: Callable[[], bool]
) -> Iterator[None]:
    """Turn an `OSError` from creating files in a folder into a `SettingError`.

    The operator of a node should learn of an unusable folder before local training
    starts. The error is ignored if the run already has files there (``is_used``), or if
    the disk is full: state that cannot be saved is lost, and the protocol detects that.
    ``setting`` names the setting that selects another folder.
    """
    try:
        yield
    except OSError as error:
        if is_out_of_space(error) or is_used():
            return
        msg = (
            f"memory: expected a folder for files and locks in {folder}, found: "
            f"{error}; make the folder writable, or set {setting} to another folder"
        )
        raise SettingError(msg) from error


def make_folder(path: Path, *, durable: bool) -> None:
    """Create a private folder and its parents; raise `OSError` if it is read-only."""
    if path.is_dir():
        if not os.access(path, os.W_OK | os.X_OK):
            raise PermissionError(errno.EACCES, "Cannot write", str(path))
        return
    if path.parent != path:  # on Windows, the drive itself may be missing
        make_folder(path.parent, durable=durable)
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        if os.path.lexists(path) and not path.is_dir():
            code = errno.ENOTDIR
            raise OSError(code, os.strerror(code), str(path)) from None
    if durable:
        sync_folder(path.parent)


def open_regular_file(path: Path) -> BufferedReader:
    """Open a regular file for reading.

    Raises
    ------
    WireError
        If the path is a symbolic link, a pipe or another special file.
    """
    try:
        fd = open_no_follow(path, os.O_RDONLY)
    except OSError as error:
        if error.errno != errno.ELOOP:
            raise
        msg = f"memory: expected a regular file at {path}, found a symbolic link"
        raise WireError(msg) from error
    if stat.S_ISREG(os.fstat(fd).st_mode):
        return open(fd, "rb")
    os.close(fd)
    msg = f"memory: expected a regular file at {path}, found a folder or special file"
    raise WireError(msg)


@contextmanager
def locked(
    path: Path, patience: float, *, required: bool = True, remove: bool = False
) -> Iterator[bool]:
    """Hold the lock of `acquire` within a block; yield False if locks do not work.

    With ``remove``, the lock file is deleted afterwards unless that is impossible.
    """
    fd, is_locked = _wait_for_lock(path, patience, required=required)
    try:
        yield is_locked
    finally:
        # POSIX must delete the file before unlocking it, or a new holder would lose its
        # file. Windows can delete it only afterwards, and only if it is not open.
        is_left = remove and not _try_unlink(path)
        release(fd)
        if is_left:
            _try_unlink(path)


def acquire(path: Path, patience: float, *, required: bool = False) -> int:
    """Lock a file exclusively, creating it if necessary, and return its descriptor.

    The operating system releases the lock when its holder dies. Some network drives do
    not support locks. There the file stays unlocked, unless the lock is ``required``:
    the protocol detects state that was lost to two concurrent requests.

    Raises
    ------
    ProtocolError
        If the lock is not free within ``patience`` seconds.
    OSError
        If the file cannot be opened, or a ``required`` lock is not supported.
    """
    fd, _ = _wait_for_lock(path, patience, required=required)
    return fd


def release(fd: int) -> None:
    """Release a lock, even if a child process has inherited the descriptor."""
    with suppress(OSError):  # the file system may not support locks
        unlock_descriptor(fd)
    _close(fd)


def _wait_for_lock(path: Path, patience: float, *, required: bool) -> tuple[int, bool]:
    """Return the descriptor of a lock file, and whether the file could be locked."""
    deadline = time.monotonic() + patience
    while (opened := _lock_current_file(path, required=required)) is None:
        if time.monotonic() >= deadline:
            msg = (
                f"memory: another process has held {path} for {patience:g} s; "
                "check whether another request to this client is still running"
            )
            raise ProtocolError(msg)
        time.sleep(_POLL_SECONDS)
    return opened


def _lock_current_file(path: Path, *, required: bool) -> tuple[int, bool] | None:
    """Call `_try_lock` again as long as a holder has just deleted the file."""
    for _ in range(_MAX_REOPENINGS):
        try:
            return _try_lock(path, required=required)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
    return _try_lock(path, required=required)


def _try_lock(path: Path, *, required: bool) -> tuple[int, bool] | None:
    """Open and lock a file like `_wait_for_lock`; return None if the lock is held.

    A file that was deleted in the meantime raises ``ESTALE``, as NFS does by itself.
    """
    with ExitStack() as stack:
        fd = open_no_follow(path, os.O_RDWR | os.O_CREAT)
        stack.callback(_close, fd)
        try:
            if not lock_descriptor(fd, blocking=False):
                return None
            is_locked = True
        except OSError as error:
            if required or error.errno == errno.ESTALE:
                raise
            is_locked = False
        if not _is_same_file(fd, path):
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE), str(path))
        stack.pop_all()
        return fd, is_locked


def _close(fd: int) -> None:
    with suppress(OSError):  # NFS can report a deleted file here; nothing was written
        os.close(fd)


def _try_unlink(path: Path) -> bool:
    with suppress(OSError):
        path.unlink(missing_ok=True)
        return True
    return False


def _is_same_file(fd: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError:
        return False
