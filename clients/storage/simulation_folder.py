"""Temporary folders for client state in simulations, removed when no longer in use."""

import atexit
import os
import re
import secrets
import shutil
import stat
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path

from filelock import BaseFileLock

from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.runtime.simulated_state import call_before_removal, locate_folder
from fl_lowrank.runtime.system import is_private

from . import locked_files
from .base import VARIABLE
from .cleanup import LOCK, age

#: Prefix of the marker files.
_IN_USE = "in-use"
#: Names of the folder of a run, and of a folder that was renamed for deletion.
_RUN_FOLDER = re.compile(r"[0-9a-f]{32}")
_DISCARDED_FOLDER = re.compile(r"[0-9a-f]{32}-[0-9a-f]{8}")
_LOCK_TIMEOUT_SECONDS = 10.0
#: A process holds a folder for this long after its last use, as the run may continue.
MAX_IDLE_SECONDS = 86_400.0
#: A folder that no process holds is kept for this long, because a simulation that
#: starts a process for each message has no holder between two messages.
ABANDONED_AFTER_SECONDS = 3_600.0


class Scratch:
    """Provide a temporary folder for each run, and remove folders that are not in use.

    The server removes the folder of a run that has ended; see
    `fl_lowrank.runtime.simulated_state`. It may be killed, so each process that uses a
    folder also locks its own marker file there. A process releases the folder when it
    exits, or when it requests a new folder and the old one has been idle for a day. The
    last process to release a folder removes it. Folders of killed processes are removed
    by the same user's simulations an hour or more later. A lock in the root folder
    serializes claiming and removing folders.

    Parameters
    ----------
    root : Path, optional
        Parent of the folders. The default is ``fl-lowrank-<user id>`` in ``$TMPDIR`` or
        ``/var/tmp``, and ``fl-lowrank`` in ``%TEMP%`` on Windows.
    """

    def __init__(self, root: Path | None = None) -> None:
        self._root = root
        #: Path and lock of this process's marker in each folder.
        self._held: dict[Path, tuple[Path, BaseFileLock]] = {}
        self._pid = os.getpid()
        atexit.register(self.close)

    def folder(self, fid: bytes) -> Path:
        """Return the folder of a run, which exists while this process uses it."""
        if os.getpid() != self._pid:  # after a fork, the locks belong to the parent
            self._held, self._pid = {}, os.getpid()
        folder = locate_folder(fid) if self._root is None else self._root / fid.hex()
        if not self._touch_marker(folder):
            root = folder.parent
            with locked_files.require_usable_folder(
                root, VARIABLE, lambda: os.path.isdir(folder)
            ):
                _make_private(root)
                for held, (marker, _) in self._held.copy().items():
                    if not marker.exists() or _idle_seconds(held) > MAX_IDLE_SECONDS:
                        self._release(held)
                claim = _claim(folder)
                if self._held.setdefault(folder, claim) is not claim:  # another thread
                    locked_files.release(claim[1])
                call_before_removal(fid, partial(self._discard, folder))
                _remove_abandoned(root)
        return folder

    def close(self) -> None:
        """Release all folders."""
        if os.getpid() == self._pid:
            for folder in list(self._held):
                self._release(folder)

    def _touch_marker(self, folder: Path) -> bool:
        """Record a use of a folder; return whether this process still holds it."""
        try:
            os.utime(self._held[folder][0])
        except OSError as error:
            return not isinstance(error, FileNotFoundError)
        except KeyError:
            return False
        return True

    def _release(self, folder: Path) -> None:
        self._close_marker(folder)
        _remove_if_unused(folder)

    def _discard(self, folder: Path) -> None:
        """Remove the folder of a run that has ended.

        This takes no lock, because the garbage collector may call it at any time.
        """
        self._close_marker(folder)
        shutil.rmtree(folder, ignore_errors=True)

    def _close_marker(self, folder: Path) -> None:
        if (held := self._held.pop(folder, None)) is not None:
            locked_files.release(held[1])


SCRATCH = Scratch()


def _make_private(root: Path) -> None:
    """Create the root folder; raise `SettingError` if other users can write to it."""
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    status = root.lstat()
    if not stat.S_ISDIR(status.st_mode) or not is_private(status):
        msg = (
            f"memory: expected {root} to be a folder that only the current user can "
            f"write to, found owner {status.st_uid} and mode "
            f"{stat.filemode(status.st_mode)}; remove it, or set TMPDIR to another "
            "folder"
        )
        raise SettingError(msg)


def _claim(folder: Path) -> tuple[Path, BaseFileLock]:
    """Create a folder and lock its first free marker; return path and lock."""
    lock, numbers = folder.with_name(LOCK), count()
    with locked_files.locked(lock, _LOCK_TIMEOUT_SECONDS, required=False, remove=True):
        folder.mkdir(mode=0o700, exist_ok=True)
        while True:
            marker = folder / f"{_IN_USE}-{next(numbers)}"
            with suppress(ProtocolError):
                return marker, locked_files.acquire(marker, patience=0.0)


def _markers(folder: Path) -> list[Path]:
    with suppress(OSError):  # another process may have removed the folder
        return list(folder.glob(f"{_IN_USE}*"))
    return []


def _idle_seconds(folder: Path) -> float:
    """Return the time since any process last used a folder."""
    return min(map(age, _markers(folder)), default=age(folder))


def _remove_abandoned(root: Path) -> None:
    """Remove the folders of killed processes, and finish interrupted deletions."""
    for path in root.iterdir():
        if _DISCARDED_FOLDER.fullmatch(path.name):
            shutil.rmtree(path, ignore_errors=True)
        elif (
            _RUN_FOLDER.fullmatch(path.name)
            and _idle_seconds(path) > ABANDONED_AFTER_SECONDS
        ):
            _remove_if_unused(path)


def _remove_if_unused(folder: Path) -> None:
    """Remove a folder, unless a process holds one of its markers."""
    lock = folder.with_name(LOCK)
    discarded = folder.with_name(f"{folder.name}-{secrets.token_hex(4)}")
    with suppress(OSError, ProtocolError):
        with locked_files.locked(lock, _LOCK_TIMEOUT_SECONDS, remove=True):
            # Close each marker again: Windows cannot rename a folder with open files.
            for marker in _markers(folder):
                locked_files.release(locked_files.acquire(marker, 0.0, required=True))
            # Rename first, since deleting takes time and the name may be needed again.
            folder.rename(discarded)
        shutil.rmtree(discarded, ignore_errors=True)
