"""Private folders and files, and file locks that are released when the holder dies."""

import errno
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from io import BufferedReader
from pathlib import Path

from filelock import BaseFileLock, FileLock, Timeout

from fl_lowrank.errors import ProtocolError, SettingError, WireError
from fl_lowrank.runtime.files import is_out_of_space
from fl_lowrank.runtime.system import open_no_follow, sync_folder

_POLL_SECONDS = 0.02
#: How often in a row a lock file may be found deleted. A broken mount stays stale.
_MAX_OPENINGS = 100
#: The default mode of `FileLock`, which leaves the permissions to the system.
_MODE_OF_UMASK = -1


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
    path: Path,
    patience: float,
    *,
    required: bool = True,
    remove: bool = False,
    private: bool = True,
) -> Iterator[bool]:
    """Hold the lock of `acquire` within a block; yield False if locks do not work.

    With ``remove``, the lock file is deleted afterwards unless that is impossible.
    """
    lock = acquire(path, patience, required=required, private=private)
    try:
        yield lock.is_locked
    finally:
        # POSIX must delete the file before unlocking it, or a new holder would lose its
        # file. Windows can delete it only afterwards, and only if it is not open.
        is_left = remove and not _try_unlink(path)
        release(lock)
        if is_left:
            _try_unlink(path)


def acquire(
    path: Path, patience: float, *, required: bool = False, private: bool = True
) -> BaseFileLock:
    """Lock a file exclusively, creating it if necessary, and return the lock.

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
    path.parent.stat()  # `FileLock` would create a missing folder, open to other users
    lock = FileLock(
        path,
        mode=0o600 if private else _MODE_OF_UMASK,
        thread_local=False,
        poll_interval=_POLL_SECONDS,
        close_error_policy="suppress",  # nothing was written
        fallback_to_soft=False,  # a soft lock would outlive a holder on another host
        preserve_lock_file=True,  # the file also marks its folder as ours
        on_acquired=partial(_check_not_renamed, path),
    )
    try:
        _acquire_despite_stale_handles(lock, patience)
    except Timeout:
        msg = (
            f"memory: another process has held {path} for {patience:g} s; "
            "check whether another request to this client is still running"
        )
        raise ProtocolError(msg) from None
    except OSError as error:
        # An error of opening names the file, and an error of locking does not.
        if required or error.errno == errno.ESTALE or error.filename is not None:
            raise
    return lock


def release(lock: BaseFileLock) -> None:
    """Release a lock, even if NFS reports that its file was deleted."""
    with suppress(OSError):
        lock.release()


def _acquire_despite_stale_handles(lock: BaseFileLock, patience: float) -> None:
    """Try again as long as NFS reports that a holder has just deleted the file."""
    deadline = time.monotonic() + patience
    for num_left in reversed(range(_MAX_OPENINGS)):
        try:
            lock.acquire(timeout=max(deadline - time.monotonic(), 0.0))
            return
        except OSError as error:
            if error.errno != errno.ESTALE or not num_left:
                raise


def _check_not_renamed(path: Path, fd: int) -> None:
    """Raise ``ESTALE`` for a file that a holder on the same NFS client has deleted.

    NFS only renames a file that is still open on that host, which `FileLock` misses.
    """
    with suppress(FileNotFoundError):
        if os.path.samestat(os.fstat(fd), path.stat()):
            return
    raise OSError(errno.ESTALE, os.strerror(errno.ESTALE), str(path))


def _try_unlink(path: Path) -> bool:
    with suppress(OSError):
        path.unlink(missing_ok=True)
        return True
    return False
