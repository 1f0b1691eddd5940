"""Restarts of legacy clients and their gRPC server cost bytes, never rounds."""

import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from simulations.runner.local import free_port
from tests.deployment import restarting
from tests.deployment.node import wait_for
from tests.deployment.restart_runs import (
    RESUMED,
    check_evaluations,
    check_rounds,
    run_with_restarts,
)
from tests.deployment.restarting import NUM_CLIENTS
from tests.support.legacy_entry_points import started

pytestmark = pytest.mark.timeout(1800)


def test_restarts_cost_no_round_over_legacy_grpc(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with ExitStack() as stack:

        def start(function: str, *arguments: int) -> subprocess.Popen:
            command = "-m", restarting.__name__, function, address, tmp_path, *arguments
            return stack.enter_context(started(tmp_path / f"{function}.txt", *command))

        def restart_client() -> None:
            clients[1].kill()
            clients[1].wait()
            (tmp_path / "started-1").unlink()
            start("join", 1)
            # Meanwhile the server notices that the old connection has closed.
            wait_for((tmp_path / "started-1").exists, "the client has started")

        clients = [start("join", index) for index in range(NUM_CLIENTS)]
        state_folder = tmp_path / "memory-0"
        run_with_restarts(
            tmp_path, lambda: start("serve"), state_folder, restart_client
        )
    check_rounds(tmp_path)
    check_evaluations(tmp_path, first_round=RESUMED - 1)  # where the History begins
