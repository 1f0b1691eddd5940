"""The commands work in a notebook, in a SLURM job, and with another Python."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from uv import find_uv_bin

from simulations.runner.arguments import read_arguments
from simulations.runner.local import count_cores, make_socket_folder
from simulations.runner.parallel import process_context
from tests.support.platforms import posix_only
from tests.support.simulation_runs import REPOSITORY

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
def test_only_the_cores_of_the_job_count():
    assert count_cores() == read_arguments([]).num_jobs == 1


def test_sockets_fit_despite_a_long_temporary_folder(long_folder):
    folder = make_socket_folder()
    mode = folder.stat().st_mode
    folder.rmdir()
    assert mode & 0o077 == 0
    session = "ray/session_2030-12-31_23-59-59_999999_4194304/sockets/plasma_store"
    assert len(str(folder / session)) <= 103
    assert not any(long_folder.iterdir())
    assert process_context().get_start_method() == "spawn"


def test_the_plotting_backend_of_a_notebook_is_ignored():
    command = [sys.executable, "-c", "import simulations, matplotlib"]
    subprocess.run(command, cwd=REPOSITORY, env=os.environ | NOTEBOOK, check=True)


@pytest.fixture
def clone(tmp_path):
    """The files that `make` reads, and a folder `tools` that serves as the PATH."""
    if not shutil.which("make"):
        pytest.skip("needs make")
    for name in "Makefile", "pyproject.toml", "constraints.txt", ".python-version":
        shutil.copy(REPOSITORY / name, tmp_path)
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools" / "cat").symlink_to(shutil.which("cat"))
    return tmp_path


def read_error_of_make(clone, **environment):
    done = subprocess.run(
        [shutil.which("make"), "run"],
        cwd=clone,
        env={"PATH": str(clone / "tools"), **environment},
        capture_output=True,
        text=True,
    )
    assert done.returncode
    return done.stderr


def test_make_names_the_package_if_nothing_can_install(clone):
    for name in "ensurepip", "pip":
        (clone / f"{name}.py").write_text("raise ImportError")
    (clone / "tools" / "python3").symlink_to(Path(sys.executable).resolve())
    error = read_error_of_make(clone, PYTHONPATH=str(clone))
    assert "apt install python3-pip" in error


def test_make_names_the_python_that_uv_cannot_get(clone):
    (clone / "tools" / "uv").symlink_to(find_uv_bin())
    (clone / ".venv").mkdir()
    (clone / ".venv" / "pyvenv.cfg").touch()
    error = read_error_of_make(
        clone,
        UV_NO_CACHE="1",
        UV_PYTHON_DOWNLOADS="never",
        UV_PYTHON_INSTALL_DIR=str(clone / "pythons"),
    )
    version = (clone / ".python-version").read_text().strip()
    assert f"expected Python {version}, which uv could neither find" in error
    assert (clone / ".venv" / "pyvenv.cfg").exists()
