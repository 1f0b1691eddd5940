"""A copy of the app's folder for each run, so that no run changes the user's files.

Links would be cheaper, but an app that overwrites a linked file changes the original.

Absolute paths into the folder lead into the copy if they come from ``__file__``, a run
or node config, a script's arguments, or the objects passed to ``compare_app``.
"""

import os
import shutil
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any

from fl_lowrank.strategies.reporting.formatting import format_size

from ..record import AppError
from .neighbors import Neighbors

_SKIPPED = frozenset((".git", "__pycache__", "node_modules"))
_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
#: For how many levels paths such as ``../data`` keep working.
_NUM_PARENTS = 3


@dataclass(frozen=True)
class Relocation:
    """Maps paths in a folder to its copy, except for the parts that are not copied."""

    folder: Path
    copy: Path
    skipped: frozenset[Path] = frozenset()

    def move(self, value: Any) -> Any:
        """Return an absolute path's place in the copy, and other values unchanged."""
        if not is_absolute_path(value):
            return value
        for normalize in (os.path.normpath, os.path.realpath):
            with suppress(OSError, ValueError):  # outside the folder, or no valid path
                path = Path(normalize(os.path.expanduser(value)))
                moved = self.copy / path.relative_to(self.folder)
                if any(map(path.is_relative_to, self.skipped)):
                    return value
                if isinstance(value, PurePath):
                    return moved
                # Apps append file names to a text that ends with a separator.
                return f"{moved}{os.sep if value.endswith(('/', os.sep)) else ''}"
        return value

    def move_argument(self, argument: str) -> str:
        """Move a script's argument: a path, ``--key=path`` or ``key=path``."""
        if is_absolute_path(argument):
            return str(self.move(argument))
        key, sign, value = argument.partition("=")
        return f"{key}{sign}{self.move(value)}"


def is_absolute_path(value: object) -> bool:
    """Return whether a value is a text or path that starts at the root or at ``~``."""
    if not (type(value) is str or isinstance(value, PurePath)):
        return False
    return os.path.isabs(value) or str(value).startswith("~/")


class Workspace:
    """Lists a folder once, and copies it for each run.

    ``shared`` names paths in or next to the folder that are linked instead of copied.

    Attributes
    ----------
    written, imported : set
        The original paths of the files that the runs have written, and of the modules
        that the last run has imported.
    """

    def __init__(self, folder: Path, shared: Iterable[str | Path]) -> None:
        self.folder = folder
        self.size = 0
        self._shared = {Path(os.path.normpath(folder / path)) for path in shared}
        self.start_in(folder)
        for path in self._shared:
            is_reached = path.is_relative_to(self._top) and path not in folder.parents
            if not (path.exists() and is_reached):
                raise AppError(
                    f"--share: expected an existing path in or next to {folder}, found "
                    f"{path}; create it, or name it relative to the app's folder"
                )
        self.written: set[Path] = set()
        self.imported: set[Path] = set()
        self._copied: set[tuple[Path, int, int]] = set()
        self._changed_neighbors: set[Path] = set()
        max_size = shutil.disk_usage(tempfile.gettempdir()).free // 2
        self.skipped: set[Path] = set()
        self._states: dict[Path, tuple[int, int] | None] = {}
        for path, status in self._walk(folder, frozenset(folder.parents)):
            self._states[path] = status
            self.size += status[0] if status else 0
            if self.size > max_size:
                raise AppError(
                    f"each run needs a copy of {self.folder}, which exceeds "
                    f"{format_size(max_size)}, half of the free temporary space; "
                    "pass large inputs to --share, as in --share data"
                )

    def start_in(self, directory: Path) -> None:
        """Let further runs start in the copy of the folder, or of a folder above it."""
        self._levels_up = len(self.folder.relative_to(directory).parts)
        parents = self.folder.parents[: max(self._levels_up, _NUM_PARENTS)]
        self._top = parents[-1] if parents else self.folder
        mirrored = () if self.folder in self._shared else parents
        self._neighbors = Neighbors(self.folder, mirrored, self._shared)

    def locate_start(self, copy: Path) -> Path:
        """Return the working directory of a run, given the result of `copy_to`."""
        return (copy, *copy.parents)[self._levels_up]

    def _walk(
        self, path: Path, ancestors: frozenset[Path]
    ) -> Iterator[tuple[Path, tuple[int, int] | None]]:
        """Yield the paths to copy or link; a copied file with its size and time."""
        if path in self._shared:
            yield path, None
        elif path.is_file():
            status = path.stat()
            yield path, (status.st_size, status.st_mtime_ns)
        elif path.is_dir() and (real := path.resolve()) not in ancestors:
            yield path, None
            for entry in path.iterdir():
                with suppress(OSError):  # the app could not read it either
                    marks = (entry / name for name in _ENVIRONMENT_MARKS)
                    if entry.name in _SKIPPED or any(map(Path.exists, marks)):
                        self.skipped.add(entry)
                    else:
                        yield from self._walk(entry, ancestors | {real})

    def list_files(self) -> list[Path]:
        """Return the files of the folder that each run gets a copy of."""
        files = (path for path, status in self._states.items() if status)
        return [path for path in files if not _is_own_output(path)]

    def list_outputs(self) -> list[Path]:
        """Return the folder's files to which this process's output is redirected."""
        return list(filter(_is_own_output, self._states))

    def check_neighbors(self, scratch: Path) -> None:
        """Note what a run has changed next to the folder, while its copy exists."""
        self._changed_neighbors |= self._neighbors.find_changes(scratch)

    def inspect_copy(self, root: Path, imported: Iterable[Path]) -> None:
        """Note what a run has imported, and what it has written below ``root``."""

        def restore(path: Path) -> Path:
            return self._top / path.relative_to(root) if root in path.parents else path

        self.imported = set(map(restore, imported))
        self.written.update(
            restore(x) for x, *_ in self._list_copy(root) - self._copied
        )

    def _list_copy(self, root: Path) -> set[tuple[Path, int, int]]:
        """Return the files in the folder's copy, with their sizes and times."""
        copy = root / self.folder.relative_to(self._top)
        states = set[tuple[Path, int, int]]()
        for folder, subfolders, names in copy.walk():
            subfolders[:] = set(subfolders) - _SKIPPED
            for name in names:
                with suppress(OSError):
                    status = (folder / name).lstat()
                    states.add((folder / name, status.st_size, status.st_mtime_ns))
        return states

    def list_changes(self, ignored: Collection[Path] = ()) -> list[str]:
        """Name what has been added, changed or removed in the folder, or next to it."""
        now = set(self._walk(self.folder, frozenset(self.folder.parents)))
        paths = {path for path, _ in now ^ self._states.items()}
        paths |= self._changed_neighbors
        paths = {path for path in paths if not any(map(path.is_relative_to, ignored))}
        changed = {path for path in paths if not _is_own_output(path)}
        self.written |= changed
        return sorted(Path(os.path.relpath(x, self.folder)).as_posix() for x in changed)

    def copy_to(self, root: Path) -> Path:
        """Copy the folder to a place below ``root``, and return that place."""
        if self.folder in self._shared:
            return self.folder

        def locate(path: Path) -> Path:
            return root / path.relative_to(self._top)

        for path in self._states:
            copy = locate(path)
            if path in self._shared:
                _link_or_copy(path, copy)
            elif path.is_dir():
                copy.mkdir(parents=True)
            else:
                with suppress(FileNotFoundError, PermissionError):
                    shutil.copy2(path, copy)
        self._neighbors.mirror(locate)
        self._copied = self._list_copy(root)
        return locate(self.folder)


def _link_or_copy(path: Path, target: Path) -> None:
    try:
        target.symlink_to(path, path.is_dir())
    except OSError:  # Windows allows links only in its developer mode
        if path.is_dir():
            shutil.copytree(path, target)
        else:
            shutil.copy2(path, target)


def _is_own_output(path: Path) -> bool:
    """Return whether the output of this process is redirected to a file."""
    with suppress(OSError):
        return any(os.path.samestat(path.stat(), os.fstat(fd)) for fd in (1, 2))
    return False
