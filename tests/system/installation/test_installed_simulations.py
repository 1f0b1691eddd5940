"""``fl-lowrank simulate``, installed outside the clone and run on a user's files."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from simulations.runner.superlink import CONNECTION, LocalSuperLink
from simulations.storage.results import RunFolder
from tests.support.installed_wheel import create_environment
from tests.support.simulation_runs import ONE_WORKER, REPOSITORY

TASK = "--dataset table.npz --model task.py:Net --num-clients 2 --partition iid"
TASK += " --fraction-evaluate 0 --name run"
FILES = {
    "task.py": "import sizes, torch\ndef Net(): return torch.nn.Linear(*sizes.ALL)",
    "sizes.py": "ALL = 4, 2",
    # These files must hide no package.
    "simulations.py": "raise RuntimeError('wrong simulations')",
    "datasets.py": "raise RuntimeError('wrong datasets')",
}


@pytest.fixture(autouse=True)
def _in_users_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    x = np.random.default_rng(0).normal(size=(300, 4)).astype("f")
    y = (x[:, 0] > 0).astype(int)
    np.savez("table", x_train=x[100:], y_train=y[100:], x_test=x[:100], y_test=y[:100])
    for name, text in FILES.items():
        Path(name).write_text(text)


def execute(*command: str | Path, code: int = 0, **options) -> str:
    done = subprocess.run(
        command, env=os.environ | ONE_WORKER, capture_output=True, text=True, **options
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def simulate(python: Path, flags: str) -> str:
    return execute(python.with_name("fl-lowrank"), "simulate", *shlex.split(flags))


def read_accuracies(folder: str = "runs/run") -> list[float]:
    return [entry["accuracy"] for entry in RunFolder(Path(folder)).read_rounds()]


@pytest.mark.parametrize("first", ["simulations", "fl_lowrank.simulations"])
def test_a_clone_loads_no_module_twice(first):
    code = f"""
import {first}.main, sys
import simulations.main as short, fl_lowrank.simulations.main as long
assert short is long and "torch" not in sys.modules
print(short.__name__)
"""
    name = execute(sys.executable, "-c", code, cwd=REPOSITORY)
    assert name == "fl_lowrank.simulations.main\n"


def test_without_the_extra_one_line_names_the_wheel(strangers_python, wheel):
    """With ``-S``, Python sees only the wheel; ``--help`` needs no dependency."""
    (site,) = strangers_python.parents[1].glob("lib/*/site-packages")
    command = strangers_python, "-S", "-m", "fl_lowrank"
    assert "fl-lowrank simulate" in execute(*command, "--help", cwd=site)
    (line,) = execute(*command, "simulate", cwd=site, code=1).splitlines()
    assert line.endswith(f'run pip install "{wheel}[simulations]"')


def test_a_vendored_copy_has_no_simulations(strangers_python):
    Path("app").mkdir()
    Path("app/pyproject.toml").touch()
    code = "from fl_lowrank.tools.vendor import Path, vendor; vendor(Path('app'))"
    execute(strangers_python, "-c", code)
    assert Path("app/fl_lowrank/clients").is_dir()
    assert not Path("app/fl_lowrank/simulations").exists()
    text = execute(strangers_python, "-m", "fl_lowrank", "simulate", cwd="app", code=1)
    assert "has no simulations: run pip install" in text


def test_the_wheel_simulates_a_users_files_on_ray(strangers_python):
    simulate(strangers_python, f"{TASK} --num-rounds 2")
    _, _, accuracy = read_accuracies()
    assert accuracy > 0.8
    model, data = torch.nn.Linear(4, 2), np.load("table.npz")
    model.load_state_dict(torch.load("runs/run/model.pt", weights_only=True))
    with data:
        predicted = model(torch.tensor(data["x_test"])).argmax(1).numpy()
        assert np.mean(predicted == data["y_test"]) == pytest.approx(accuracy)


def test_parallel_runs_resume_and_are_reported(strangers_python):
    flags = f"{TASK} --engine loopback --num-jobs 2 --num-rounds 2"
    flags += " --uplink identity() --uplink auto"
    simulate(strangers_python, flags)
    resumed = simulate(strangers_python, f"{flags} --seeds 2 --resume")
    assert "Runs to execute: 2 " in resumed
    Path("runs/run/summary.csv").unlink()
    assert "± standard error" in simulate(strangers_python, "report runs/run")
    assert len(Path("runs/run/summary.csv").read_text().splitlines()) == 3


def test_a_run_with_a_compressor_of_the_current_folder_resumes(strangers_python):
    Path("datasets.py").unlink()  # --import puts its module's folder on PYTHONPATH
    Path("mine.py").write_text(
        "import dataclasses, fl_lowrank\n"
        "@dataclasses.dataclass(frozen=True)\n"
        "class Mine(fl_lowrank.TopK):\n"
        "    name = 'mine'\n"
    )
    flags = f"{TASK} --engine loopback --import mine --uplink mine(fraction=0.5)"
    simulate(strangers_python, f"{flags} --num-rounds 1")
    before = read_accuracies()
    simulate(strangers_python, f"{flags} --num-rounds 2 --resume")
    assert read_accuracies()[:-1] == before


def test_the_wheel_has_the_stored_results_of_the_papers(strangers_python):
    in_clone = execute(sys.executable, "-m", "simulations", "papers", cwd=REPOSITORY)
    assert "±" in in_clone
    assert simulate(strangers_python, "papers") == in_clone


def test_the_written_app_runs_as_printed(strangers_python, tmp_path, monkeypatch):
    text = simulate(strangers_python, f"{TASK} --num-rounds 2 --write-app app")
    line = next(line for line in text.splitlines() if "num-supernodes" in line)
    monkeypatch.setattr(sys, "executable", str(strangers_python))
    log = tmp_path / "log.txt"
    with LocalSuperLink(log) as link:
        link.start_flwr(*shlex.split(line)[1:], CONNECTION, log_path=log).wait()
        assert link.last_run().get("status") == "finished:completed", log.read_text()
    assert read_accuracies()[2] > 0.8


@pytest.mark.skipif(not (REPOSITORY / ".git").exists(), reason="needs git's history")
def test_the_last_commit_installs_from_a_git_url(tmp_path):
    url = REPOSITORY.as_uri().replace(":///", "://localhost/")  # pip 23 needs a host
    requirement = f"fl-lowrank[simulations] @ git+{url}"
    python = create_environment(tmp_path / "environment", requirement)
    text = simulate(python, "--engine loopback --num-rounds 1 --name run")
    assert "plain Flower: a stored run" in text
    assert len(read_accuracies()) == 2
