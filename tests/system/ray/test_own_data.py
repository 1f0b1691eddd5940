"""The recipes for one's own data reach their accuracy, also on Ray."""

import re
import sys
from dataclasses import replace
from pathlib import Path
from runpy import run_path

import pytest
import torch
from sklearn.datasets import load_digits

from simulations.runner.arguments import read_arguments
from simulations.runner.in_process import train_over_loopback
from simulations.storage.results import RunFolder
from tests.manual.own_data_page import NPZ, PAGE, PROGRAMS, prepare_images
from tests.support import simulation_runs


def prepare_npz():
    code, command = NPZ
    exec(code, {})
    return command.split()


@pytest.fixture(autouse=True)
def _enter_users_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    for name in "task", "sites":
        sys.modules.pop(name, None)


def test_the_first_command_reaches_the_stated_accuracy(capsys):
    arguments = read_arguments(prepare_npz())
    (run,), root = arguments.runs, arguments.root
    train_over_loopback(run.num_clients, replace(run.settings, out=str(root)))
    assert RunFolder(root).read_rounds()[-1]["accuracy"] > 0.9
    Path("digits.npz").unlink()
    exec(re.search(r"```python\n(from fl_lowrank[^`]*)", PAGE)[1], {})
    run_path(PROGRAMS / "predict_samples.py")
    w1, b1, w2, b2 = (x.numpy() for x in torch.load(root / "model.pt").values())
    logits = (load_digits().data[:5] / 16 @ w1.T + b1).clip(0) @ w2.T + b2
    assert capsys.readouterr().out == f"{list(map(str, logits.argmax(axis=1)))}\n"


def test_ray_and_parallel_jobs_train_the_same_model(tmp_path):
    command = [*prepare_images(), "--num-rounds", "2", "--uplink", "identity()"]
    command += ["--model", "task:Net"]
    for engine in "flower", "loopback":
        flags = ["--engine", engine, "--name", engine, "--num-jobs", "2"]
        ended = simulation_runs.run(
            tmp_path, *command, *flags, environment=simulation_runs.ONE_WORKER
        )
        assert ended.exit_code == 0, ended.stderr
        assert ended.stdout.count("160 training and 40 test samples") == 1
    folders = tmp_path.glob("runs/*/*/seed-0")
    losses = [RunFolder(folder).read_rounds()[-1]["loss"] for folder in folders]
    assert losses == pytest.approx([losses[0]] * 4, rel=1e-3)
