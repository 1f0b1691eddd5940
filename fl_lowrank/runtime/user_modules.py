"""Import the user's own Python files."""

import functools
import hashlib
import sys
from contextlib import suppress
from importlib import import_module, util
from pathlib import Path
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
    # Another module has the file's name.
    name = f"source_{hashlib.sha256(bytes(path)).hexdigest()[:16]}"
    spec = util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[name] = util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
