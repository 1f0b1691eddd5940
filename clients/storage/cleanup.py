"""Removes files of old trainings when a client begins a new memory."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from fl_lowrank.errors import ProtocolError
from fl_lowrank.files import TEMPORARY

from . import locked_files

#: Endings of a client's folder, and of its files: a memory, its newer state, and the
#: memory before.
FOLDER, MEMORY, STATE, BEFORE = ".memory", ".full", ".state", ".before"
LOCK = "lock"  # name of the lock file
#: Files are kept for this long after a training's last use: it may still go on.
MAX_AGE_SECONDS = 30 * 86_400.0
#: Folders of other clients that are removed at a time, at most.
_MAX_REMOVED = 64


def remove_unfinished(folder: Path) -> None:
    """Remove files that a process was writing when it died; needs the lock."""
    for path in _files(folder):
        if path.suffix == TEMPORARY:
            path.unlink(missing_ok=True)


def remove_old(path: Path) -> None:
    """Remove old files before a new memory is made; needs the lock on its folder.

    Files of this client's other trainings go, and folders of other clients, if nothing
    was written there for 30 days. However many trainings take turns, each keeps its
    memories.
    """
    trainings: dict[str, list[Path]] = {}
    for file in _files(path.parent):
        if file.suffix in (MEMORY, STATE, BEFORE):
            trainings.setdefault(_training(file), []).append(file)
    trainings.pop(_training(path), None)
    for paths in trainings.values():
        if min(map(age, paths)) > MAX_AGE_SECONDS:
            for old in paths:
                old.unlink(missing_ok=True)
    num_removed = 0
    for folder in path.parent.parent.glob(f"*{FOLDER}"):
        is_ours = (folder / LOCK).is_file() and not folder.is_symlink()
        if folder == path.parent or not is_ours or age(folder) <= MAX_AGE_SECONDS:
            continue
        _remove_folder(folder)
        num_removed += 1
        if num_removed >= _MAX_REMOVED:
            return


def _remove_folder(folder: Path) -> None:
    """Remove another client's folder, unless that client is being served."""
    with suppress(OSError, ProtocolError):
        with locked_files.locked(folder / LOCK, patience=0.0, remove=True):
            for path in _files(folder):
                if path.suffix in (MEMORY, STATE, BEFORE, TEMPORARY):
                    path.unlink(missing_ok=True)
        folder.rmdir()


def _training(path: Path) -> str:
    """Give the training that a file belongs to; a training may have several files."""
    return path.stem.partition("-")[0]


def _files(folder: Path) -> Iterator[Path]:
    """List the paths in a folder, which must exist."""
    with os.scandir(folder) as entries:
        yield from [Path(e.path) for e in entries]


def age(path: Path) -> float:
    """Seconds since a path was last written; 0 if it is gone."""
    try:
        return time.time() - path.lstat().st_mtime
    except FileNotFoundError:
        return 0.0
