"""Write the simulations' Flower app into a folder that contains nothing else."""

from pathlib import Path

from ..config import Settings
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
