"""Locks that give each run of a result folder one writer.

A command holds the *planning lock* while it reads or rearranges the folder. Under that
lock it *claims* its runs: it lists them in a file, and locks a second file until it
ends. One lock thus covers any number of runs, and a killed command leaves no claim.
The ServerApp also locks the run that it writes, because it can outlive its command.

A claim whose lock cannot be tested is never deleted, since its command may be running.
Such a claim still refuses other commands, except on a file system where no lock works.
"""

import errno
import os
import sys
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
_WAIT = "wait until that command ends"

#: The settings of runs, by their folders.
type Claims = Mapping[Path, Mapping[str, Any]]


def lock_planning(root: Path) -> AbstractContextManager[bool]:
    """Create a folder if necessary, wait for its planning lock, and hold the lock."""
    return _lock_folder(root, f"{LOCK_PREFIX}planning", _PATIENCE_SECONDS)


def lock_writing(folder: Path) -> AbstractContextManager[bool]:
    """Lock the folder of one run for the process that trains, or refuse the folder."""
    return _lock_folder(folder, _WRITER_LOCK, 0.0)


@contextmanager
def _lock_folder(folder: Path, name: str, patience: float) -> Iterator[bool]:
    """Hold a lock in a folder; yield False if locks do not work there."""
    with ExitStack() as stack:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            is_locked = stack.enter_context(_lock(folder / name, patience))
        except ProtocolError:
            raise _build_conflict_error(folder, _WAIT) from None
        except OSError as error:
            raise SimulationError(
                f"expected a writable folder at {folder}, found: {error}; choose "
                "another folder."
            ) from error
        yield is_locked


def check_unclaimed(root: Path, folders: Collection[Path]) -> Claims:
    """Refuse folders that another command uses, and return that command's other runs.

    The caller must hold the planning lock.
    """
    claims: dict[Path, Mapping[str, Any]] = {}
    for path in root.glob(f"{LOCK_PREFIX}*.json"):
        if advice := _test_lock(path.with_suffix(""), claim=path):
            for name, settings in _read_claim(path).items():
                claimed = root / name
                # A single run occupies the whole folder.
                if claimed in folders or claimed == root or root in folders:
                    raise _build_conflict_error(claimed, advice)
                claims[claimed] = settings
    for folder in root, *folders:
        lock = folder / _WRITER_LOCK
        if os.path.exists(lock) and (advice := _test_lock(lock)):
            raise _build_conflict_error(folder, advice)
    return claims


def _test_lock(lock: Path, claim: Path | None = None) -> str:
    """Return what to do about a lock that is in use, or "" if the lock is no obstacle.

    If the holder has ended, the lock file and the `claim` are deleted.
    """
    try:
        with _lock(lock, required=True):
            if claim is not None:
                with suppress(OSError):  # the file may belong to another user
                    claim.unlink()
    except ProtocolError:
        return _WAIT
    except OSError as error:
        if _supports_locks(lock.parent):
            return (
                f"that command's lock could not be tested ({error}); try again, delete "
                f"{lock}* if that command has ended"
            )
    return ""


def _supports_locks(folder: Path) -> bool:
    with _lock_folder(folder, f"{LOCK_PREFIX}{uuid.uuid4().hex}", 0.0) as is_locked:
        return is_locked


def _read_claim(path: Path) -> dict[str, Any]:
    """Return the settings of a claim's runs by name; nothing if the file is gone."""
    # Over NFS, a file that is replaced goes stale like a deleted one.
    for _ in range(2):
        try:
            return RunFolder(path.parent).read(path.name) or {}
        except OSError as error:
            if error.errno != errno.ESTALE:
                advice = f"that command's runs could not be read ({error}); {_WAIT}"
                raise _build_conflict_error(path.parent, advice) from error
    return {}


@contextmanager
def claim_runs(root: Path, runs: Claims) -> Iterator[Callable[[Path], None]]:
    """Claim runs for a block, and yield a function that releases one of them earlier.

    The caller must hold the planning lock when the block begins. Each command makes one
    claim, so this is where the user is warned if locks do not work.
    """
    path = root / f"{LOCK_PREFIX}{uuid.uuid4().hex}.json"
    listed = {folder.relative_to(root).as_posix(): x for folder, x in runs.items()}

    def release(folder: Path) -> None:
        del listed[folder.relative_to(root).as_posix()]
        RunFolder(root).write(path.name, listed)

    with _lock(path.with_suffix("")) as is_locked:
        if not is_locked:
            print(
                f"Warning: file locks do not work in {root}, so the folder is "
                "unprotected: start no other command on it until this one ends.",
                file=sys.stderr,
            )
        try:
            RunFolder(root).write(path.name, listed)
            yield release
        finally:
            with suppress(OSError):  # on Windows, another command may be reading it
                path.unlink()


def _lock(
    path: Path, patience: float = 0.0, *, required: bool = False
) -> AbstractContextManager[bool]:
    # Other members of the user's group may share the folder.
    return locked(path, patience, required=required, remove=True, private=False)


def _build_conflict_error(folder: Path, advice: str) -> SimulationError:
    return SimulationError(
        f"another command is using {folder}: {advice}, or choose another folder."
    )
