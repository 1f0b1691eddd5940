"""Locate, import and run the source of a custom dataset, model or strategy.

A *source* is written as ``module:name``, ``file.py:name``, ``file.npz``, ``file.csv``
or ``file.csv:column``. A table may also end in ``.tsv``, ``.txt`` or ``.data``.
"""

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, chdir, contextmanager
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from fl_lowrank.runtime.user_modules import (
    describe_error,
    extend_import_path,
    import_file,
)

from ..common.seeding import seed_generators
from ..errors import SimulationError
from .environment import set_variable

#: Tells Flower's processes in which folder the user has started the command.
START_FOLDER_VARIABLE = "FL_LOWRANK_START_FOLDER"
#: A table's path and the name of its column, both of which may contain colons.
_TABLE = re.compile(r"(?!.*\.py:)(.*?\.(?:[ct]sv|txt|data))(?::(.*))?", re.IGNORECASE)
_MODULE_AND_NAME = re.compile(r"[\w.]+:[\w.]+")


def is_npz(text: str) -> bool:
    """Return whether a setting names an NPZ file."""
    return text.lower().endswith(".npz")


def is_table(text: str) -> bool:
    """Return whether a setting names the file of a table, with or without a column."""
    match = _TABLE.fullmatch(text)
    if match is None:
        return False
    if match[1].lower().endswith((".txt", ".data")):  # as in package.data:load
        return os.path.isfile(match[1]) or not _MODULE_AND_NAME.fullmatch(text)
    return not (match[2] and _is_module(match[1]))


def is_other_file(source: str) -> bool:
    """Return whether a source names a file of an unknown format, or a folder."""
    if find_file(source):
        return False
    location = os.path.expanduser(split_source(source)[0])
    if not os.path.isfile(location):
        return os.path.exists(source)  # a path may itself contain a colon
    if not location.isidentifier():
        return True
    return not os.path.isfile(f"{location}.py") and find_spec(location) is None


def _is_module(location: str) -> bool:
    """Return whether a name such as ``loaders.csv`` stands for loaders/csv.py."""
    parts = location.split(".")
    if not all(part.isidentifier() for part in parts) or os.path.isfile(location):
        return False
    folders = os.environ.get(START_FOLDER_VARIABLE, ""), *sys.path
    return any(os.path.isfile(os.path.join(x, *parts) + ".py") for x in folders)


def is_data_file(text: str) -> bool:
    """Return whether a setting names a file of data, and so no code."""
    return is_npz(text) or is_table(text)


def is_source(text: str) -> bool:
    """Return whether a setting names a source, and not a built-in dataset or model."""
    return ":" in text or text.lower().endswith(".py") or is_data_file(text)


def find_file(source: str) -> Path | None:
    """Return the path in a source; None for a module or a built-in name."""
    location, _ = split_source(source)
    is_file = is_table(source) or location.lower().endswith((".npz", ".py"))
    return Path(os.path.expanduser(location)) if is_file else None


def make_absolute(source: str) -> str:
    """Make the path in a source absolute, if there is one."""
    path, name = find_file(source), split_source(source)[1]
    if path is None:
        return source
    return os.path.abspath(path) + (f":{name}" if name else "")


def strip_folders(source: str) -> str:
    """Remove the folders of the path in a source; a column's name may have slashes."""
    location, name = split_source(source)
    return os.path.basename(location) + (f":{name}" if name else "")


def split_source(source: str) -> tuple[str, str]:
    """Return the file or module, and the name in it; a path may contain colons."""
    if is_table(source) and (table := _TABLE.fullmatch(source)):
        return table[1], table[2] or ""
    location, colon, name = source.rpartition(":")
    if colon and not source.lower().endswith((".npz", ".py")):
        return location, name
    return source, ""


def share_start_folder(folder: str = "") -> AbstractContextManager[None]:
    """Run the user's code in a folder, by default this one, also in child processes."""
    return set_variable(START_FOLDER_VARIABLE, folder or os.getcwd())


@contextmanager
def open_source(setting: str, source: str, seed: int) -> Iterator[Callable[..., Any]]:
    """Import a function or class, for a block that calls it.

    The block is seeded and runs in the user's folder, so that every process gets the
    same result. Its exceptions are explained as in `explain_errors`.
    """
    with explain_errors(setting, source), chdir(_choose_folder(source)):
        extend_import_path(Path.cwd())
        # Seeded separately, since only a process's first import runs the module.
        with seed_generators(0):
            function = _import_callable(source)
        with seed_generators(seed):
            yield function


@contextmanager
def explain_errors(setting: str, source: str) -> Iterator[None]:
    """Turn a block's exceptions into a `SimulationError` that names the source."""
    try:
        yield
    except SimulationError as error:
        raise SimulationError(f"{setting} {source}: {error}") from error
    except (Exception, SystemExit) as error:
        reason = describe_error(error)
        raise SimulationError(f"{setting} {source}: {reason}.") from error


def require_file(source: str) -> Path:
    """Return the path in a source, or raise `SimulationError` if no file is there."""
    path = find_file(source)
    if path is None or not path.is_file():
        raise SimulationError(
            "no such file; check the path, which every machine of the run needs."
        )
    return path


def _choose_folder(source: str) -> Path:
    """Return the command's start folder, or with ``flwr run`` that of the file."""
    start = os.environ.get(START_FOLDER_VARIABLE, "")
    if os.path.isdir(start):
        return Path(start)
    path = find_file(source)
    return require_file(source).parent if path and path.is_absolute() else Path.cwd()


def _import_callable(source: str) -> Callable[..., Any]:
    location, name = split_source(source)
    if not location or not all(part.isidentifier() for part in name.split(".")):
        raise SimulationError(
            "expected file.py:name or module:name, with the name of a function or "
            "class and without arguments."
        )
    found: Any
    if find_file(source):
        found = import_file(require_file(source).resolve())
    else:
        found = import_module(location)
    for part in name.split("."):
        if not hasattr(found, part):
            raise SimulationError(f"found no function or class named {name!r} there.")
        found = getattr(found, part)
    if not callable(found):
        raise SimulationError(
            f"expected a function or class, found a {type(found).__name__}; name a "
            "function that returns it."
        )
    return found
