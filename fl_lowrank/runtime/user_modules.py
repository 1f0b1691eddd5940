"""Import the user's own Python files, and describe their errors."""

import functools
import hashlib
import sys
import traceback
from contextlib import suppress
from importlib import import_module, util
from importlib.machinery import SourceFileLoader
from pathlib import Path
from sysconfig import get_path
from types import ModuleType


def extend_import_path(folder: Path) -> None:
    """Add a folder at the end of `sys.path`, where it hides no installed package."""
    if str(folder) not in sys.path:
        sys.path.append(str(folder))


@functools.cache
def import_file(path: Path) -> ModuleType:
    """Import a file, which may import the modules of its folder or package."""
    root = next(p for p in path.parents if not (p / "__init__.py").is_file())
    extend_import_path(root)
    extend_import_path(path.parent)
    name = ".".join(path.relative_to(root).with_suffix("").parts)
    spec = None
    with suppress(ModuleNotFoundError):
        spec = util.find_spec(name)
    if spec and spec.origin and Path(spec.origin).resolve() == path:
        return import_module(name)
    # Another module has the file's name, or its suffix is not in lower case.
    name = f"source_{hashlib.sha256(bytes(path)).hexdigest()[:16]}"
    loader = SourceFileLoader(name, str(path))
    spec = util.spec_from_file_location(name, path, loader=loader)
    assert spec is not None
    module = sys.modules[name] = util.module_from_spec(spec)
    loader.exec_module(module)
    return module


def describe_error(error: BaseException) -> str:
    """Describe an exception in one line, with the last place in the user's files."""
    libraries = [get_path(name) for name in ("stdlib", "purelib", "platlib")]
    text = f"{type(error).__name__}: {' '.join(str(error).split()).rstrip('.')}"
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        if frame.f_globals.get("__name__", "").startswith("fl_lowrank."):
            continue  # a clone is in none of the folders of libraries
        path = Path(frame.f_code.co_filename)
        if path.is_absolute() and not any(map(path.is_relative_to, libraries)):
            return f"{text} ({path.name}, line {line})"
    return text
