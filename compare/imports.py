"""``--import`` of both commands: the user's own compressors."""

import inspect
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from fl_lowrank.compressors import plugins
from fl_lowrank.errors import CompressionError, SettingError
from fl_lowrank.runtime.user_modules import (
    describe_error,
    extend_import_path,
    import_file,
)
from fl_lowrank.types import Compressor


@dataclass(frozen=True)
class Import:
    """A module with custom compressors.

    Attributes
    ----------
    entry : str
        The name or the absolute path by which child processes load the module.
    names : frozenset of str
        The names of its compressors in spec strings.
    sources : Mapping
        The content of the module's file, and of those that define these compressors.
    """

    entry: str
    names: frozenset[str]
    sources: Mapping[Path, bytes]


def import_compressors(module: str) -> None:
    """Make the compressors of a module or file known here and in child processes.

    A module that has been imported before does not run again.
    """
    extend_import_path(Path.cwd())  # only ``python -m`` adds it
    try:
        plugins.share_module(module)
    except (ImportError, CompressionError) as error:
        raise SettingError(f"--import {module}: {error}") from error
    except Exception as error:
        raise SettingError(f"--import {module}: {describe_error(error)}.") from error


def load_import(module: str) -> Import:
    """Call `import_compressors`, and describe what that has loaded."""
    import_compressors(module)
    entry = plugins.list_shared_modules()[0]
    loaded = sys.modules.get(entry) or import_file(Path(entry).resolve())
    classes = [
        cls
        for value in vars(loaded).values()
        if isinstance(value, type) and issubclass(value, Compressor)
        for cls in value.__mro__
        if issubclass(cls, Compressor) and not cls.__module__.startswith("fl_lowrank.")
    ]
    names = {cls.name for cls in classes if "name" in vars(cls)}
    paths = inspect.getfile(loaded), *map(inspect.getfile, classes)
    files = {Path(path).resolve() for path in paths}
    return Import(entry, frozenset(names), {x: x.read_bytes() for x in sorted(files)})


def select_imports(imports: Sequence[Import], specs: str) -> list[Import]:
    """Return the imports whose compressors some spec strings name.

    A compressor may build on that of another import, by a spec string in its code.
    """
    words = set(re.findall(r"\w+", specs.lower()))
    named = [x for x in imports if x.names & words]
    code = b"".join(source for x in named for source in x.sources.values())
    words.update(re.findall(r"(\w+)\(", code.decode(errors="replace")))
    return [x for x in imports if x.names & words]
