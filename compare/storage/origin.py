"""What the runs of a comparison depend on, so that a later call can reuse them."""

import hashlib
import platform
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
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
    imports : dict
        The hash of each file of ``--import`` that so far only the runs with its
        compressors have needed. Such a file counts for these runs alone.
    app_imports : list
        The files of ``--import`` that other runs have needed, which count for all runs.
    """

    folder: str
    versions: dict[str, str]
    options: dict[str, str]
    files: dict[str, str]
    written: list[str] = field(default_factory=list)
    imports: dict[str, str] = field(default_factory=dict)
    app_imports: list[str] = field(default_factory=list)

    def add_observations(self, workspace: Workspace, own: Collection[Path]) -> None:
        """Add what the last run has written or imported, besides its `own` imports."""
        # Source code that changes during the runs has been edited.
        self.add_written(str(x) for x in workspace.written if x.suffix != ".py")
        modules = {x for x in workspace.imported if x.resolve() not in own}
        for path in _list_needed(self.imports, modules, workspace.folder):
            self.files[path] = self.imports.pop(path)
            self.app_imports.append(path)
        self.files |= _hash_files(x for x in modules if str(x) not in self.files)

    def add_call(self, now: Origin) -> None:
        """Add the outputs and the imports of a further call with the same runs."""
        self.add_written(now.written)
        self.imports |= {
            k: x for k, x in now.imports.items() if k not in self.app_imports
        }

    def list_edited_imports(self, now: Origin) -> list[str]:
        """Name the files of ``--import`` that have been edited since."""
        edited = (k for k, x in now.imports.items() if self.imports.get(k, x) != x)
        return [Path(path).name for path in edited]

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
        of_rows = {*self.imports, *now.imports}.difference(self.app_imports)
        ignored = {*self.written, *now.written, *of_rows}
        inputs = (self.files.keys() | now.files.keys()) - ignored
        hashes = now.files | _hash_files(map(Path, inputs - now.files.keys()))
        return sorted(x for x in inputs if hashes.get(x) != self.files.get(x))

    def _owns(self, path: str) -> bool:
        return Path(path).is_relative_to(self.folder)


def describe_origin(
    options: Mapping[str, object],
    workspace: Workspace,
    scripts: Iterable[Path],
    is_ignored: Callable[[Path], bool],
    imports: Iterable[Path] = (),
) -> Origin:
    """Return the origin of the runs that would start now.

    The ``scripts`` count even if they are shared. ``imports`` are the files of
    ``--import``.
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
    return Origin(
        str(workspace.folder), versions, hashes, files, outputs, _hash_files(imports)
    )


def _list_needed(
    imports: Iterable[str], modules: Collection[Path], app: Path
) -> list[str]:
    """Return the files that are among the modules, or that those of the app name.

    An app can run a file without an import, for example in another process.
    """
    paths = {str(path.resolve()) for path in modules}
    code = b""
    for path in modules:
        with suppress(OSError):
            code += path.read_bytes() if app in path.parents else b""
    quoted = set(re.findall(r"""([\w.-]+\.py)['"]""", code.decode(errors="replace")))
    return [x for x in imports if x in paths or Path(x).name in quoted]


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
