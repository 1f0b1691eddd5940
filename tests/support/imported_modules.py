"""Records messages, and lists the modules that a new process imports for them."""

import copy
import pickle
import subprocess
import sys

import numpy as np
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import bare_client
from tests.support.small_runs import record_of
from tests.support.sources import ROOT

WEIGHTS = np.random.default_rng(0).standard_normal((100, 100), np.float32)
_PROGRAM = """
import pickle, sys
given = pickle.load(sys.stdin.buffer)
{code}
print("MODULES", *sys.modules)
"""


def list_imports(code: str, given: object = None, **options) -> set[str]:
    """Run code in a new process, with the variable ``given``; return its modules."""
    command = [sys.executable, "-c", _PROGRAM.format(code=code)]
    data = pickle.dumps(given)
    output = subprocess.check_output(command, input=data, cwd=ROOT, **options)
    return set(output.decode().rpartition("MODULES")[2].split())


def make_recording_grid(app: ClientApp, calls: list) -> LoopbackGrid:
    """Return a grid that adds each message and its Context to ``calls``."""

    def record(message, context):
        calls.append(copy.deepcopy((message, context)))
        return app(message, context)

    return LoopbackGrid(record, 4, raise_errors=True)


def record_last_round(strategy) -> list:
    calls = []
    grid = make_recording_grid(bare_client.build_app(CompressionMod()), calls)
    strategy.start(grid, record_of(w=WEIGHTS), 2)
    return calls[-4:]
