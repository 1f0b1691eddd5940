"""Locks that give each run of a result folder one writer.

A command holds the *planning lock* while it reads or rearranges the folder. Under that
lock it *claims* its runs: it lists them in a file, and locks a second file until it
ends. One lock thus covers any number of runs, and a killed command leaves no claim.
The ServerApp also locks the run that it writes, because it can outlive its command.
On a file system without locks, no command is refused.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from fl_lowrank.clients.storage.locked_files import locked
from fl_lowrank.errors import ProtocolError

from ..errors import SimulationError
from .results import RunFolder

LOCK_PREFIX = ".lock-"
_WRITER_LOCK = f"{LOCK_PREFIX}writer"
_PATIENCE_SECONDS = 600.0

#: The settings of runs, by their folders.
Claims = Mapping[Path, Mapping[str, Any]]


def lock_planning(root: Path) -> AbstractContextManager[None]:
    """Create a folder if necessary, wait for its planning lock, and hold the lock."""
    return _lock_folder(root, f"{LOCK_PREFIX}planning", _PATIENCE_SECONDS)


def lock_writing(folder: Path) -> AbstractContextManager[None]:
    """Lock the folder of one run for the process that trains, or refuse the folder."""
    return _lock_folder(folder, _WRITER_LOCK, 0.0)


@contextmanager
def _lock_folder(folder: Path, name: str, patience: float) -> Iterator[None]:
    with ExitStack() as stack:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            stack.enter_context(_lock(folder / name, patience))
        except ProtocolError:
            raise _build_conflict_error(folder) from None
        except OSError as error:
            raise SimulationError(
                f"expected a writable folder at {folder}, found: {error}; choose "
                "another folder."
            ) from error
        yield


def check_unclaimed(root: Path, folders: Collection[Path]) -> Claims:
    """Refuse folders that another command uses, and return that command's other runs.

    The caller must hold the planning lock.
    """
    claims: dict[Path, Mapping[str, Any]] = {}
    for path in root.glob(f"{LOCK_PREFIX}*.json"):
        try:
            with _lock(path.with_suffix("")):  # succeeds if the command has ended
                path.unlink(missing_ok=True)
        except ProtocolError:
            listed = RunFolder(root).read(path.name) or {}
            claims |= {root / name: settings for name, settings in listed.items()}
    for claimed in claims:
        # A single run occupies the whole folder.
        if claimed in folders or claimed == root or root in folders:
            raise _build_conflict_error(claimed)
    for folder in root, *folders:
        if (folder / _WRITER_LOCK).exists():
            with lock_writing(folder):  # succeeds if the ServerApp has ended
                pass
    return claims


@contextmanager
def claim_runs(root: Path, runs: Claims) -> Iterator[Callable[[Path], None]]:
    """Claim runs for a block, and yield a function that releases one of them earlier.

    The caller must hold the planning lock when the block begins.
    """
    path = root / f"{LOCK_PREFIX}{uuid.uuid4().hex}.json"
    listed = {folder.relative_to(root).as_posix(): x for folder, x in runs.items()}

    def release(folder: Path) -> None:
        del listed[folder.relative_to(root).as_posix()]
        RunFolder(root).write(path.name, listed)

    with _lock(path.with_suffix("")):
        try:
            RunFolder(root).write(path.name, listed)
            yield release
        finally:
            with suppress(OSError):  # on Windows, another command may be reading it
                path.unlink()


def _lock(path: Path, patience: float = 0.0) -> AbstractContextManager[None]:
    with suppress(FileExistsError):
        path.touch(exist_ok=False)  # `locked` would hide the file from the user's group
    return locked(path, patience, required=False, remove=True)


def _build_conflict_error(folder: Path) -> SimulationError:
    return SimulationError(
        f"another command is using {folder}: wait until that command ends, or choose "
        "another folder."
    )
