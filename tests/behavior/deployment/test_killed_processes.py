"""Restarts of real processes cost bytes, never rounds. ``pytest -s`` shows both."""

import shutil
import subprocess
from pathlib import Path

import pytest

from simulations.runner.superlink import CONNECTION
from tests.deployment import restarting
from tests.deployment.federation import REPOSITORY, Federation
from tests.deployment.restart_runs import (
    check_evaluations,
    check_rounds,
    run_with_restarts,
)
from tests.deployment.restarting import NUM_CLIENTS

pytestmark = pytest.mark.timeout(1800)
PROJECT = """
[project]
name = "restarting"
version = "1.0.0"

[tool.flwr.app]
publisher = "fl-lowrank"
components = {{ serverapp = "app:server_app", clientapp = "app:client_app" }}
config = {{ folder = "{folder}" }}
"""


def test_restarts_cost_no_round_with_a_superlink(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    app = tmp_path / "app"
    app.mkdir()
    (app / "pyproject.toml").write_text(PROJECT.format(folder=tmp_path.as_posix()))
    shutil.copy(restarting.__file__, app / "app.py")
    with Federation(tmp_path, NUM_CLIENTS, preload=[restarting.__name__]) as federation:
        forgetful, returning = federation.nodes

        def start_server() -> subprocess.Popen:
            arguments = "run", str(app), CONNECTION, "--stream"
            return federation.link.start_flwr(*arguments, log_path=federation.log_path)

        def restart_client() -> None:
            returning.kill(permanently=False)
            returning.wait_until_connected(times=2)

        federation.start_nodes()
        run_with_restarts(
            tmp_path, start_server, forgetful.state_folder, restart_client
        )
    check_rounds(tmp_path)
    check_evaluations(tmp_path, first_round=1)
