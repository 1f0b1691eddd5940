"""Ray starts in a notebook's environment, on a cluster."""

import os
import tempfile

import pytest

from tests.support.platforms import posix_only
from tests.support.simulation_runs import run

pytestmark = posix_only("Unix sockets and make")

#: What a Jupyter kernel exports to its commands.
NOTEBOOK = {
    "MPLBACKEND": "module://matplotlib_inline.backend_inline",
    "FORCE_COLOR": "1",
    "CLICOLOR_FORCE": "1",
    "JPY_PARENT_PID": "1",
}


@pytest.fixture
def long_folder(tmp_path, monkeypatch):
    folder = tmp_path / ("long" * 20)
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


@pytest.fixture
def one_core():
    if not hasattr(os, "sched_setaffinity"):
        pytest.skip("needs CPU affinity")
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    yield
    os.sched_setaffinity(0, cores)


@pytest.mark.usefixtures("one_core")
def test_ray_runs_in_a_notebook_on_a_cluster(tmp_path, long_folder):
    flags = [
        "--num-clients",
        "2",
        "--num-rounds",
        "1",
        "--train-samples",
        "60",
        "--name",
        "a",
    ]
    ended = run(tmp_path, *flags, environment=NOTEBOOK | {"TMPDIR": str(long_folder)})
    assert ended.exit_code == 0, ended
    assert "round 1/1" in ended.stdout
    assert "\x1b[2K" not in ended.stdout  # a notebook cannot redraw lines
