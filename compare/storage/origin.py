"""What the runs of a comparison depend on, so that a later call can reuse them."""

import hashlib
import platform
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path

import fl_lowrank

from ..running.workspace import Workspace
from ..wording import join_names

_LIBRARIES = ("flwr", "torch", "numpy")
#: Files that change while people work, but that no app reads.
_DOCUMENTS = (".md", ".rst", ".ipynb", ".log", ".tex")


@dataclass
class Origin:
    """The versions, options and files of a series of runs.

    Attributes
    ----------
    options : dict
        The hash of each option, since a config may hold secrets.
    files : dict
        The hash of each file in the app's folder, and of the modules that the runs have
        imported from elsewhere, except installed ones. The keys are absolute paths.
    written : list
        The files that the app has written, and the redirected output of the commands,
        which do not count.
    """

    folder: str
    versions: dict[str, str]
    options: dict[str, str]
    files: dict[str, str]
    written: list[str] = field(default_factory=list)

    def add_observations(self, workspace: Workspace) -> None:
        """Add the files that the runs so far have written or imported."""
        # Source code that changes during the runs has been edited.
        self.add_written(str(x) for x in workspace.written if x.suffix != ".py")
        new = (path for path in workspace.imported if str(path) not in self.files)
        self.files |= _hash_files(new)

    def add_written(self, paths: Iterable[str]) -> None:
        """Add files that do not count."""
        self.written = sorted({*self.written, *paths})

    def describe_change(self, now: Origin) -> str:
        """Say what differs in a later call; an empty text if its runs are the same."""
        for name, current in now.versions.items():
            if (old := self.versions.get(name)) != current:
                return f"{name} is now {current} instead of {old}"
        if names := [x for x in now.options if now.options[x] != self.options.get(x)]:
            return f"the options have changed ({', '.join(names)})"
        if paths := self._list_changed_files(now):
            names = [
                x.removeprefix(self.folder)[1:] if self._owns(x) else x for x in paths
            ]
            return f"the app's files have changed ({join_names(names)})"
        return ""

    def _list_changed_files(self, now: Origin) -> list[str]:
        """Return the files that were edited, removed or added, but not by the runs."""
        inputs = (self.files.keys() | now.files.keys()) - {*self.written, *now.written}
        hashes = now.files | _hash_files(map(Path, inputs - now.files.keys()))
        return sorted(x for x in inputs if hashes.get(x) != self.files.get(x))

    def _owns(self, path: str) -> bool:
        return Path(path).is_relative_to(self.folder)


def describe_origin(
    options: Mapping[str, object],
    workspace: Workspace,
    scripts: Iterable[Path],
    is_ignored: Callable[[Path], bool],
) -> Origin:
    """Return the origin of the runs that would start now.

    The ``scripts`` count even if they are shared.
    """
    versions = {
        "fl-lowrank": fl_lowrank.__version__,
        "Python": platform.python_version(),
        **{name: version(name) for name in _LIBRARIES},
    }
    inputs = (
        path
        for path in workspace.list_files()
        if not (_is_clutter(path.relative_to(workspace.folder)) or is_ignored(path))
    )
    hashes = {
        name: hashlib.sha256(repr(value).encode()).hexdigest()
        for name, value in options.items()
    }
    files = _hash_files([*inputs, *scripts])
    outputs = sorted(map(str, workspace.list_outputs()))
    return Origin(str(workspace.folder), versions, hashes, files, outputs)


def _is_clutter(path: Path) -> bool:
    """Return whether a file is a document, or hidden like the files of editors."""
    is_hidden = any(part.startswith(".") for part in path.parts)
    return path.suffix in _DOCUMENTS or (is_hidden and path.name != ".env")


def _hash_files(paths: Iterable[Path]) -> dict[str, str]:
    """Return the hashes of those files that can be read."""
    hashes = {}
    for path in paths:
        try:
            with path.open("rb") as file:
                hashes[str(path)] = hashlib.file_digest(file, "sha256").hexdigest()
        except OSError:
            continue
    return hashes
