"""Hashes of the user's Python files, which show whether two runs had the same code."""

import hashlib
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from sysconfig import get_path
from typing import Any

from fl_lowrank.compressors.plugins import BUILTIN_NAMES, list_shared_modules
from fl_lowrank.compressors.registry import CLASSES
from fl_lowrank.runtime.user_modules import extend_import_path, import_file

from ..config import SOURCE_KEYS
from ..settings.sources import START_FOLDER_VARIABLE, find_file, is_data_file, is_source


def hash_user_files(run_config: Mapping[str, Any]) -> dict[str, str]:
    """Return the hashes of a run's dataset, model, strategy and compressors, by file.

    Files in the start folder have relative names, so that a project can be moved.
    Tables and NPZ files are omitted, because the hash of the data covers them.
    """
    values = (run_config.get(key, "") for key in SOURCE_KEYS)
    sources = [x for x in values if is_source(x) and not is_data_file(x)]
    start, hashes = _get_start_folder(), {}
    for source in *sources, *_list_used_imports(run_config):
        path = find_file(source) or _find_module_file(source.partition(":")[0])
        if path is not None and (digest := hash_file(str(path))):
            name = path.relative_to(start) if path.is_relative_to(start) else path
            hashes[name.as_posix()] = digest
    return hashes


def hash_file(name: str) -> str | None:
    """Return the current hash of a file of `hash_user_files`; None if it is missing."""
    path = _get_start_folder() / name
    if not os.path.isfile(path):
        return None
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _get_start_folder() -> Path:
    return Path(os.environ.get(START_FOLDER_VARIABLE, "")).absolute()


def _list_used_imports(run_config: Mapping[str, Any]) -> Iterator[str]:
    """Yield each ``--import`` that has a compressor of the run, or its base class."""
    words = set(re.findall(r"(\w+)\(", str(run_config)))
    builtin = {base for name in BUILTIN_NAMES for base in CLASSES[name].__mro__}
    used = {base for name in words & CLASSES.keys() for base in CLASSES[name].__mro__}
    custom = used - builtin
    if not custom:
        return
    for source in list_shared_modules():
        path = find_file(source)
        module = import_file(path.resolve()) if path else import_module(source)
        if any(isinstance(x, type) and x in custom for x in vars(module).values()):
            yield source


def _find_module_file(module: str) -> Path | None:
    """Return the file of a module, unless it is part of an installed package."""
    extend_import_path(_get_start_folder())
    with suppress(ImportError, ValueError):
        spec = find_spec(module)
        if spec is not None and spec.origin is not None:
            path = Path(spec.origin)
            libraries = get_path("purelib"), get_path("platlib")
            return None if any(map(path.is_relative_to, libraries)) else path
    return None
