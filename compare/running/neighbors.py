"""The files and folders that an app reaches by paths such as ``../results``.

Each run gets a copy of the small ones, and links to the others. Parent folders can be
huge, so every search has a limit.
"""

import os
import shutil
import tempfile
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

#: A neighbor with more entries, such as a dataset, is linked as a whole.
_MAX_ENTRIES = 500
_MAX_TOTAL_ENTRIES = 5000
_MAX_FILE_BYTES = 20 * 10**6
_MAX_TOTAL_BYTES = 100 * 10**6
#: How many entries are searched for changes: behind one link, and behind all.
_MAX_CHECKED = 10_000
_MAX_TOTAL_CHECKED = 50_000


class Neighbors:
    """The entries of a folder's ``parents``, the nearest parent first.

    ``shared`` paths are neither copied nor searched for changes.
    """

    def __init__(
        self, folder: Path, parents: Sequence[Path], shared: Collection[Path]
    ) -> None:
        self._own = {folder, *parents}
        self._parents = parents
        self._shared = shared
        self._links: dict[Path, Path] = {}  # of the last run, with their targets
        self._start = 0.0
        self._folders: list[Path] = []
        self._files: set[Path] = set()
        self._select_copies()

    def _select_copies(self) -> None:
        """Choose the small files of the neighbors that have few entries.

        No folder is copied in part, since ``os.walk`` would skip linked subfolders.
        """
        num_entries = 0
        sizes = {}
        for neighbor in self._list_candidates():
            paths = list(islice(self._walk(neighbor), _MAX_ENTRIES + 1))
            num_entries += len(paths)
            if num_entries > _MAX_TOTAL_ENTRIES:
                break
            if len(paths) > _MAX_ENTRIES:
                continue
            for path in paths:
                with suppress(OSError):
                    if path.is_file():
                        sizes[path] = path.stat().st_size
                    elif _is_entered(path, neighbor):
                        self._folders.append(path)
        room = _MAX_TOTAL_BYTES
        for path in sorted(sizes, key=sizes.__getitem__):
            if sizes[path] <= min(room, _MAX_FILE_BYTES):
                self._files.add(path)
                room -= sizes[path]

    def _list_candidates(self) -> Iterator[Path]:
        """Yield the neighbors that may be copied: not those of the whole system."""
        temporary = Path(tempfile.gettempdir()).resolve()
        home = Path(os.path.expanduser("~")).resolve()
        for level, parent in enumerate(self._parents):
            if temporary.is_relative_to(parent):
                return
            if level > 0 and home.is_relative_to(parent):
                return
            entries = islice(_list_entries(parent), _MAX_TOTAL_ENTRIES)
            yield from sorted(set(entries) - self._own)

    def _walk(self, top: Path) -> Iterator[Path]:
        """Yield a path and what is below, by levels, without hidden or shared paths."""
        levels = deque([iter([top])])
        while levels:
            for path in levels.popleft():
                if path.name.startswith(".") or path in self._shared:
                    continue
                yield path
                if _is_entered(path, top):
                    levels.append(_list_entries(path))

    def mirror(self, locate: Callable[[Path], Path]) -> None:
        """Copy or link each neighbor to the place that ``locate`` returns for it."""
        self._links = {}
        for folder in self._folders:
            locate(folder).mkdir()
        present = self._own.union(self._folders)
        for folder in (*self._parents, *self._folders):
            for path in set(_list_entries(folder)) - present:
                with suppress(OSError):  # Windows may forbid links
                    if path in self._files:
                        shutil.copy2(path, locate(path))
                    else:
                        _create_unused_link(locate(path), path)
                        self._links[locate(path)] = path
        self._start = time.time()

    def find_changes(self, scratch: Path) -> set[Path]:
        """Return what has changed behind the links that the last run has followed.

        Other programs write to neighbors too. The access time of a link tells whether
        the run has followed it; if ``scratch`` keeps no such times, all links count.
        """
        is_recorded = _records_use_of_links(scratch)
        paths = (
            path
            for link, target in self._links.items()
            if (not is_recorded or _is_used(link))
            and not scratch.is_relative_to(target)
            for path in islice(self._walk(target), _MAX_CHECKED)
        )
        changed = set(filter(self._has_changed, islice(paths, _MAX_TOTAL_CHECKED)))
        # A folder is only named if no entry explains its change, as after a deletion.
        changed -= {path.parent for path in changed}
        return {path for path in changed if "__pycache__" not in path.parts}

    def _has_changed(self, path: Path) -> bool:
        with suppress(OSError):
            status = path.stat()
            times = status.st_mtime, status.st_ctime  # a copy may keep an old mtime
            return any(self._start < moment <= time.time() for moment in times)
        return False


def _list_entries(folder: Path) -> Iterator[Path]:
    """Yield a folder's entries; unlike ``iterdir``, without reading them all first."""
    with suppress(OSError), os.scandir(folder) as entries:
        yield from map(Path, entries)


def _is_entered(path: Path, top: Path) -> bool:
    """Return whether a search enters a path; links below its start may form cycles."""
    return os.path.isdir(path) and (path == top or not os.path.islink(path))


def _create_unused_link(link: Path, target: Path) -> None:
    link.symlink_to(target, target.is_dir())
    if os.utime in os.supports_follow_symlinks:
        os.utime(link, (0, 0), follow_symlinks=False)


def _is_used(link: Path) -> bool:
    return os.path.islink(link) and link.lstat().st_atime > 0


def _records_use_of_links(folder: Path) -> bool:
    """Return whether following a link in a folder sets the link's access time."""
    with suppress(OSError):
        probe = folder / "probe"
        _create_unused_link(probe, folder)
        return probe.exists() and _is_used(probe)
    return False
