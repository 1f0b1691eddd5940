"""The version of fl-lowrank, whose only source is ``pyproject.toml``.

Flower requires the version as a literal in that file. A vendored copy has neither the
file nor package metadata, so vendoring replaces this module with a constant.
"""

import tomllib
from contextlib import suppress
from importlib import metadata
from pathlib import Path

_NAME = "fl-lowrank"


def read_version(folder: Path) -> str:
    """Return the version of the package in a folder, or ``"unknown"``.

    A clone and a Flower app bundle have ``pyproject.toml`` in that folder. It takes
    precedence over the metadata, which may belong to another installed release.
    """
    with suppress(OSError, ValueError, KeyError):
        text = (folder / "pyproject.toml").read_text("utf-8")
        project = tomllib.loads(text)["project"]
        if project["name"] == _NAME:
            return str(project["version"])
    try:
        return metadata.version(_NAME)
    except metadata.PackageNotFoundError:
        return "unknown"


VERSION = read_version(Path(__file__).parents[2])
