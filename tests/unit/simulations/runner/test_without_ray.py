"""``fl-lowrank simulate`` where Ray has no build, as on Python 3.15 and Windows."""

import sys
from pathlib import Path

import pytest

from simulations.runner.request import Request
from simulations.storage.results import RunFolder

TASK = "--model logistic --train-samples 60 --num-clients 2 --num-rounds 1 --name a"


@pytest.fixture(autouse=True)
def _hide_ray(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)


def test_the_runs_use_loopback_and_the_command_says_so_once(simulate):
    output = simulate(f"{TASK} --uplink none --resume")
    assert output.count("Ray is not installed") == 1
    assert RunFolder(Path("runs/a")).count_rounds() == 1
    assert "engine" not in Request.read(Path("runs/a")).flags


@pytest.mark.parametrize("flag", ["--engine flower", "--ray-address 127.0.0.1:1"])
def test_a_flag_that_needs_ray_is_refused(simulate, flag):
    output = simulate(f"{TASK} {flag}", exit_code=1)
    assert "needs Ray, which is not installed" in output
    assert not Path("runs").exists()
