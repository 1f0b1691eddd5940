"""Operations that differ between Windows and POSIX systems (Linux and macOS).

No other module of the library checks the operating system. File locks are not here,
because the ``filelock`` package provides them on all systems.
"""

import errno
import io
import mmap
import os
import signal
import stat
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

#: How long an operation is retried while another process has the file open.
_IN_USE_SECONDS = 5.0 if sys.platform == "win32" else 0.0
_POLL_SECONDS = 0.01
_MAX_READ_BYTES = 2**30  # macOS rejects reads of 2 GB or more
#: Whether `read_at` moves the file's position, so that threads must take turns.
READ_MOVES_POSITION = sys.platform == "win32"

#: Signals that ask a process to exit, other than Ctrl+C.
if sys.platform == "win32":
    STOP_SIGNALS = (signal.SIGTERM, signal.SIGBREAK)
else:
    STOP_SIGNALS = (signal.SIGTERM, signal.SIGHUP)


def retry_while_in_use[T](operation: Callable[[], T]) -> T:
    """Run a file operation; on Windows, retry it for a few seconds if access is denied.

    Windows cannot replace a file while a reader or a virus scanner has it open, or open
    a file that is being replaced or deleted. Both cases raise `PermissionError`.
    """
    for _ in range(round(_IN_USE_SECONDS / _POLL_SECONDS)):
        with suppress(PermissionError):
            return operation()
        time.sleep(_POLL_SECONDS)
    return operation()


def open_no_follow(path: Path, flags: int) -> int:
    """Open a file descriptor without following a symbolic link or blocking on a pipe.

    On POSIX systems, only its owner can access a newly created file. On Windows, the
    file inherits the permissions of its folder.

    Raises
    ------
    OSError
        As `os.open` does; with ``errno.ELOOP`` if the path is a symbolic link.
    """
    if sys.platform == "win32":
        if path.is_symlink() or path.is_dir():
            code = errno.ELOOP if path.is_symlink() else errno.EISDIR
            raise OSError(code, "Not a regular file", str(path))
        return retry_while_in_use(lambda: os.open(path, flags | os.O_BINARY, 0o600))
    else:  # noqa: RET505 - type checkers skip only explicit platform branches
        return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)


def open_unnamed_file(path: Path) -> io.FileIO:
    """Create a private file that disappears when it is closed, or its process dies."""
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
    if sys.platform == "win32":
        fd = os.open(path, flags | os.O_BINARY | os.O_TEMPORARY, 0o600)
    else:
        fd = os.open(path, flags, 0o600)
        with suppress(OSError):
            path.unlink()
    return io.FileIO(fd, "r+")


def read_at(file: io.FileIO, buffer: memoryview, offset: int) -> int:
    """Read from an offset into a buffer, and return the number of bytes read.

    On POSIX systems this does not use the file's position, which forked processes
    share. On Windows it does, so the caller must exclude other threads.
    """
    if sys.platform == "win32":
        file.seek(offset)
        return file.readinto(buffer) or 0
    else:  # noqa: RET505 - type checkers skip only explicit platform branches
        return os.preadv(file.fileno(), [buffer[:_MAX_READ_BYTES]], offset)


def call_around_fork(
    before: Callable[[], None],
    in_parent: Callable[[], None],
    in_child: Callable[[], None],
) -> None:
    """Register functions to call before and after each fork; Windows has no fork."""
    if sys.platform != "win32":
        os.register_at_fork(
            before=before, after_in_parent=in_parent, after_in_child=in_child
        )


def kill_process_group(leader: int) -> None:
    """Kill what is left of a process group; Windows has no such groups."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(leader, signal.SIGKILL)


def has_writer(pipe: int) -> bool:
    """Return whether any process holds the writing end of an empty POSIX pipe."""
    if sys.platform != "win32":
        os.set_blocking(pipe, False)
    try:
        return bool(os.read(pipe, 1))
    except BlockingIOError:
        return True


def sync_folder(path: Path) -> None:
    """Flush the entries of a folder to disk, where that is supported.

    Windows, network drives and unreadable folders do not support it. Renamed files are
    in place regardless; only a power loss could bring back their previous versions.
    """
    if sys.platform != "win32":
        with suppress(OSError):
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)


def user_state_folder() -> Path:
    """Return the folder for this user's persistent application state.

    This is ``$XDG_STATE_HOME`` if set, otherwise ``%LOCALAPPDATA%`` on Windows and
    ``~/.local/state`` on other systems.

    Raises
    ------
    RuntimeError
        If the user's home folder is needed and cannot be determined.
    """
    names = ["XDG_STATE_HOME", *(["LOCALAPPDATA"] if sys.platform == "win32" else [])]
    for name in names:
        folder = Path(os.environ.get(name, ""))
        if folder.is_absolute():  # the XDG specification ignores relative paths
            return folder
    return Path.home() / ".local" / "state"


def user_temp_folder(name: str) -> Path:
    """Return a per-user path for large temporary files; the folder is not created.

    On POSIX systems it is ``<name>-<user id>`` in ``$TMPDIR``, or else in ``/var/tmp``,
    since ``/tmp`` is often kept in RAM. A folder that is missing or not writable is
    skipped, and the last choice is `tempfile.gettempdir`. On Windows it is ``<name>``
    in that folder, which is already separate for each user.
    """
    parents = [os.environ.get("TMPDIR", "")]
    if sys.platform != "win32":
        name = f"{name}-{os.geteuid()}"
        parents.append("/var/tmp")
    for parent in parents:
        if os.path.isdir(parent) and os.access(parent, os.W_OK | os.X_OK):
            return Path(parent).absolute() / name
    return Path(tempfile.gettempdir()) / name


def is_private(status: os.stat_result) -> bool:
    """Return whether a file belongs to this user, and no other user can write to it.

    Always true on Windows, where the owner and the mode bits say nothing about access.
    """
    others = stat.S_IWGRP | stat.S_IWOTH
    return sys.platform == "win32" or (
        status.st_uid == os.geteuid() and not status.st_mode & others
    )


def allocate_pages(size: int) -> mmap.mmap:
    """Map ``size`` bytes of zeroed memory that is private to this process."""
    if sys.platform == "win32":
        pages = mmap.mmap(-1, size)
    else:
        pages = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if sys.platform == "linux":
        with suppress(AttributeError, OSError):  # not all kernels have huge pages
            pages.madvise(mmap.MADV_HUGEPAGE)  # speeds up scattered writes
    return pages


def escape_unencodable_output() -> None:
    """Make standard output escape the characters that its encoding cannot represent.

    On Windows, redirected output uses a legacy code page such as cp1252. Standard
    error, which receives the log, escapes such characters by default.
    """
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")


def redirect_output(path: Path) -> None:
    """Append the standard output and standard error of this process to a file."""
    with path.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    if sys.platform == "win32":  # streams opened on a console cannot write to a file
        sys.stdout = sys.stderr = io.TextIOWrapper(
            io.FileIO(2, "w", closefd=False),
            encoding="utf-8",
            errors="backslashreplace",
            write_through=True,
        )
