"""Write the simulations' Flower app into a folder that contains nothing else."""

import shutil
import tomllib
from pathlib import Path

from ..config import PROJECT_FOLDER, Settings
from .toml_text import format_value

_MODULES = {
    f"simulation_{side}.py": f'''\
"""The {side} of `fl-lowrank simulate`."""

from fl_lowrank.simulations import {side}_app

app = {side}_app.app
'''
    for side in ("client", "server")
}
_PROJECT = """\
[project]
name = "fl-lowrank-simulation"
version = "1.0.0"
description = "A run of fl-lowrank simulate"
license = "Apache-2.0"
requires-python = ">=3.14"
# Install fl-lowrank on each machine, and do not list it here: it is not on PyPI, where
# Flower would look for it.
dependencies = []

[tool.flwr.app]
publisher = "fl-lowrank"

[tool.flwr.app.components]
serverapp = "simulation_server:app"
clientapp = "simulation_client:app"

# `fl-lowrank simulate --help` describes each key.
[tool.flwr.app.config]
"""


def write_app(folder: Path, settings: Settings) -> Path:
    """Write an app that runs the installed fl-lowrank; return `folder`."""
    config = "".join(
        f"{key} = {format_value(key, value)}\n"
        for key, value in settings.to_run_config().items()
    )
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in (_MODULES | {"pyproject.toml": _PROJECT + config}).items():
        (folder / name).write_text(text, encoding="utf-8")
    return folder


def copy_app(folder: Path) -> Path:
    """Copy a clone's app, which contains all of fl-lowrank; return `folder`.

    ``flwr run`` examines every file below an app's folder. In a clone that includes
    ``.venv`` and earlier results, which would delay each run by many seconds.
    """
    project = tomllib.loads((PROJECT_FOLDER / "pyproject.toml").read_text("utf-8"))
    for pattern in ("pyproject.toml", *project["tool"]["flwr"]["app"]["fab-include"]):
        for source in PROJECT_FOLDER.glob(pattern):
            target = folder / source.relative_to(PROJECT_FOLDER)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)
    return folder
