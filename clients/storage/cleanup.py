"""Remove the files of old runs when a client starts a new run."""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from fl_lowrank.errors import ProtocolError
from fl_lowrank.runtime.files import TEMPORARY

from . import locked_files

#: Suffixes of a client's folder and of its files: the complete state, a newer protocol
#: state, and the complete state before the last update.
FOLDER, MEMORY, STATE, BEFORE = ".memory", ".full", ".state", ".before"
LOCK = "lock"  # name of the lock file
#: Folder of the reference models that clients share, next to the clients' folders.
SHARED = "models"
#: Files are kept for this long after a run's last use, since the run may be resumed.
MAX_AGE_SECONDS = 30 * 86_400.0
#: Maximum number of other clients' folders that one call removes.
_MAX_REMOVED = 64
#: Above this number of client folders, a process looks for old ones once in each run.
#: Otherwise each new client of a simulation would inspect the folders of all others.
_MANY_FOLDERS = 100
_inspected: set[tuple[Path, str]] = set()  # parent folder and run


def remove_temporary_files(folder: Path) -> None:
    """Remove temporary files of killed processes; the caller must hold the lock."""
    for path in _files(folder):
        if path.suffix == TEMPORARY:
            path.unlink(missing_ok=True)


def remove_unused_models(shared: Path) -> None:
    """Remove half-written and unused models, unless a client holds the lock."""
    with suppress(OSError, ProtocolError), locked_files.locked(shared / LOCK, 0.0):
        remove_temporary_files(shared)
        for path in shared.glob(f"*{MEMORY}"):
            if path.stat().st_nlink == 1:  # no client has a hard link to the file
                path.unlink()


def remove_old(path: Path) -> None:
    """Remove old files before ``path`` is created; the caller must hold the lock.

    This removes the files of this client's other runs, and the folders of other
    clients, if they were not written for 30 days. There is no limit on the number of
    runs.
    """
    runs: dict[str, list[Path]] = {}
    for file in _files(path.parent):
        if file.suffix in (MEMORY, STATE, BEFORE):
            runs.setdefault(_run_id_of(file), []).append(file)
    runs.pop(_run_id_of(path), None)
    for paths in runs.values():
        if min(map(age, paths)) > MAX_AGE_SECONDS:
            for old in paths:
                old.unlink(missing_ok=True)
    root, num_removed = path.parent.parent, 0
    if (root, _run_id_of(path)) in _inspected:
        return
    folders = list(root.glob(f"*{FOLDER}"))
    for folder in folders:
        is_ours = (folder / LOCK).is_file() and not folder.is_symlink()
        if folder == path.parent or not is_ours or age(folder) <= MAX_AGE_SECONDS:
            continue
        _remove_folder(folder)
        num_removed += 1
        if num_removed >= _MAX_REMOVED:
            return
    if len(folders) > _MANY_FOLDERS:
        _inspected.add((root, _run_id_of(path)))


def _remove_folder(folder: Path) -> None:
    """Remove another client's folder, unless that client is serving a request."""
    with suppress(OSError, ProtocolError):
        with locked_files.locked(folder / LOCK, patience=0.0, remove=True):
            for path in _files(folder):
                if path.suffix in (MEMORY, STATE, BEFORE, TEMPORARY):
                    path.unlink(missing_ok=True)
        folder.rmdir()


def _run_id_of(path: Path) -> str:
    """Return the id of the run that a file belongs to."""
    return path.stem.partition("-")[0]


def _files(folder: Path) -> Iterator[Path]:
    """List the paths in a folder, which must exist."""
    with os.scandir(folder) as entries:
        yield from [Path(e.path) for e in entries]


def age(path: Path) -> float:
    """Return the seconds since a path was last modified, or 0 if it does not exist."""
    try:
        return time.time() - path.lstat().st_mtime
    except FileNotFoundError:
        return 0.0
