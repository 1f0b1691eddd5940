"""Run the apps in ``examples/`` on the loopback grid."""

import importlib
from pathlib import Path
from typing import Any

import pytest
from flwr.serverapp.strategy import Result

from fl_lowrank import strategies
from fl_lowrank.tools.testing import LoopbackGrid

FOLDER = Path(__file__).parents[2] / "examples"


def run(
    name: str, num_clients: int, config: dict[str, Any], patch: pytest.MonkeyPatch
) -> tuple[strategies.Compressed, Result]:
    """Run an example, and return its strategy and result."""
    patch.syspath_prepend(FOLDER / name)
    client_app = importlib.import_module(f"{name}.client_app")
    server_app = importlib.import_module(f"{name}.server_app")
    runs = []
    start = strategies.Compressed.start

    def record_run(
        self: strategies.Compressed, *args: object, **options: object
    ) -> object:
        runs.append((self, start(self, *args, **options)))
        return runs[-1][1]

    patch.setattr(strategies.Compressed, "start", record_run)
    grid = LoopbackGrid(client_app.app, num_clients, run_config=config)
    grid.run_app(server_app.app)
    (training,) = runs
    return training
