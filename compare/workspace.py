"""A copy of the app's folder for each run, so that no run changes the user's files.

Links would be cheaper, but an app that overwrites a linked file changes the original.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from fl_lowrank.strategies.ledger import format_size

from .record import AppError

_SKIPPED = frozenset((".git", "__pycache__", "node_modules"))
_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
#: For how many levels paths such as ``../data`` keep working.
_NUM_PARENTS = 3


class Workspace:
    """Lists a folder once, and copies it for each run.

    ``shared`` names paths in the folder that are linked instead of copied.
    """

    def __init__(self, folder: Path, shared: Iterable[str | Path]) -> None:
        self.folder = folder
        self.size = 0
        self._shared = {Path(os.path.normpath(folder / path)) for path in shared}
        for path in self._shared:
            if not (path.exists() and path.is_relative_to(folder)):
                raise AppError(
                    f"--share: expected an existing path in {folder}, found {path}; "
                    "create it, or name it relative to the app's folder"
                )
        self._max_size = shutil.disk_usage(tempfile.gettempdir()).free // 2
        self._paths: list[Path] = []
        self._list(folder, frozenset(folder.parents))

    def _list(self, path: Path, ancestors: frozenset[Path]) -> None:
        if path in self._shared:
            self._paths.append(path)
        elif path.is_file():
            self._paths.append(path)
            self.size += path.stat().st_size
            if self.size > self._max_size:
                raise AppError(
                    f"each run needs a copy of {self.folder}, which exceeds "
                    f"{format_size(self._max_size)}, half of the free temporary space; "
                    "pass large inputs to --share, as in --share data"
                )
        elif path.is_dir() and (real := path.resolve()) not in ancestors:
            self._paths.append(path)
            for entry in path.iterdir():
                with suppress(OSError):  # the app could not read it either
                    marks = (entry / name for name in _ENVIRONMENT_MARKS)
                    if entry.name not in _SKIPPED and not any(map(Path.exists, marks)):
                        self._list(entry, ancestors | {real})

    def copy_to(self, root: Path) -> Path:
        """Copy the folder to a place below ``root``, and return that place."""
        if self.folder in self._shared:
            return self.folder
        parents = self.folder.parents[:_NUM_PARENTS]
        top = parents[-1] if parents else self.folder
        for path in self._paths:
            copy = root / path.relative_to(top)
            if path in self._shared:
                _link_or_copy(path, copy)
            elif path.is_dir():
                copy.mkdir(parents=True)
            else:
                with suppress(FileNotFoundError, PermissionError):
                    shutil.copy2(path, copy)
        for parent in parents:
            with suppress(OSError):
                for path in set(parent.iterdir()) - {self.folder, *parents}:
                    (root / path.relative_to(top)).symlink_to(path, path.is_dir())
        return root / self.folder.relative_to(top)


def _link_or_copy(path: Path, target: Path) -> None:
    try:
        target.symlink_to(path, path.is_dir())
    except OSError:  # Windows allows links only in its developer mode
        if path.is_dir():
            shutil.copytree(path, target)
        else:
            shutil.copy2(path, target)
