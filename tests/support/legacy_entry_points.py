"""Start legacy apps as processes, or as a ServerApp on the loopback grid."""

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from flwr.app import Context, RecordDict
from flwr.common import parameters_to_ndarrays
from flwr.server import LegacyContext, ServerAppComponents, ServerConfig
from flwr.serverapp import ServerApp

from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.legacy_runs import (
    NUM_CLIENTS,
)

ROOT = Path(__file__).parents[2]


def run_server_app(strategy, app, num_rounds=3, workflow=None, **options):
    """Run ``server_fn``, or a workflow, on a loopback grid; return the last model."""
    models = []
    strategy.inner.evaluate = lambda _, parameters: models.append(parameters)
    grid, config = LoopbackGrid(app, NUM_CLIENTS, **options), ServerConfig(num_rounds)
    if workflow is None:
        components = ServerAppComponents(strategy=strategy, config=config)
        grid.run_app(ServerApp(server_fn=lambda context: components))
    else:
        context = Context(grid.run.run_id, 1, {}, RecordDict(), {})
        workflow(grid, LegacyContext(context, config, strategy))
    return parameters_to_ndarrays(models[-1])


@contextmanager
def started(log: Path, *arguments, cwd=ROOT):
    """Run Python with its output in a file; kill it if the block ends first."""
    with log.open("ab") as file:
        command = [sys.executable, *map(str, arguments)]
        process = subprocess.Popen(command, cwd=cwd, stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
