"""The modules and files of ``--import``, from a command and from its folder."""

import os
from collections.abc import Sequence
from contextlib import chdir
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from fl_lowrank.compare.imports import import_compressors
from fl_lowrank.errors import SettingError
from fl_lowrank.runtime.user_modules import extend_import_path

from ..errors import SimulationError
from ..settings.sources import make_absolute
from .request import Request, join_lists


def merge_imports(stored: Request, given: Sequence[str]) -> tuple[Request, list[str]]:
    """Add a command's imports to a request; also return a note for each removed one.

    A given import replaces a stored one with the same file name, and stands in for
    those that no longer exist.
    """
    if not given:
        return stored, []
    start = stored.start_folder
    if start != os.getcwd():
        given = [make_absolute(module) for module in given]
    successors = {_name_module(module): module for module in given}
    kept, notes = [], []
    for module in stored.imports:
        successor = successors.get(_name_module(module))
        if module in given:
            kept.append(module)
        elif successor is not None:
            notes.append(f"--import {successor} replaces the folder's {module}.")
        elif not _exists(module, start):
            notes.append(f"Dropping the folder's --import {module}: it is missing.")
        else:
            kept.append(module)
    return replace(stored, imports=join_lists(kept, given)), notes


def import_modules(request: Request) -> None:
    """Make the request's compressors available to spec strings in all processes."""
    for module in request.imports:
        _extend_path(request.start_folder)
        try:
            with chdir(request.start_folder):
                import_compressors(module)
        except SettingError as error:
            raise SimulationError(str(error)) from error


def _name_module(module: str) -> str:
    """Return the same name for ``mine``, ``mine.py`` and ``folder/mine.py``."""
    name = os.path.basename(module)
    return name[:-3] if name.lower().endswith(".py") else name


def _exists(module: str, start_folder: str) -> bool:
    """Return whether a file, or a module's top package, exists; run none of it."""
    if module.lower().endswith(".py"):
        return Path(start_folder, module).is_file()
    _extend_path(start_folder)
    return find_spec(module.partition(".")[0]) is not None


def _extend_path(start_folder: str) -> None:
    for folder in start_folder, os.getcwd():  # only ``python -m`` adds the current one
        extend_import_path(Path(folder))
