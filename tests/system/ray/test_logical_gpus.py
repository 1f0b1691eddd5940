"""Ray spreads clients over GPUs, and a folder resumes on any device."""

import json

import pytest

from simulations.common import devices
from simulations.main import main
from simulations.runner import gpus
from simulations.runner.gpus import Machine
from simulations.storage.results import RunFolder

GB = 1024**3
SMALL = "--num-clients", "2", "--num-rounds", "1", "--train-samples", "60"


@pytest.fixture
def have(monkeypatch):
    """Return a function that replaces the survey, since no GPU is at hand."""

    def replace_survey(*machines):
        monkeypatch.setattr(gpus, "survey_machines", lambda address: machines)

    return replace_survey


def test_a_folder_without_a_device_resumes_on_any(tmp_path):
    flags = [*SMALL, "--engine", "loopback", "--out", str(tmp_path), "--name", "run"]
    assert main(flags) == 0
    path = tmp_path / "run" / "config.json"
    config = json.loads(path.read_text())
    del config["run_config"]["device"]
    path.write_text(json.dumps(config))
    assert main([*flags, "--resume", "--device", "cpu", "--num-rounds", "2"]) == 0
    assert len(RunFolder(path.parent).read_rounds()) == 3
    assert "earlier" not in json.loads(path.read_text())


#: A sitecustomize by which each process that trains leaves its GPUs in a file.
WATCH = """
import os, pathlib, sys

def watch(event, arguments):
    if event == "import" and arguments[0] == "fl_lowrank.simulations.local.training":
        seen = pathlib.Path(__file__).with_name(f"{os.getpid()}.gpus")
        seen.write_text(os.environ["CUDA_VISIBLE_DEVICES"])

if "default_worker.py" in " ".join(sys.orig_argv):
    sys.addaudithook(watch)
"""


def test_ray_spreads_the_clients_over_two_logical_gpus(tmp_path, have, monkeypatch):
    """Four cores, but the memory of each GPU allows only one client."""
    have(Machine(4, [5 * GB, 5 * GB]))
    (tmp_path / "sitecustomize.py").write_text(WATCH)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"CPU": 4}')
    monkeypatch.setenv(devices.VISIBLE_GPUS, "6,7")  # no usual machine has them
    flags = ["--num-clients", "6", *SMALL[2:], "--out", str(tmp_path), "--name", "run"]
    assert main(flags) == 0
    assert sorted(path.read_text() for path in tmp_path.glob("*.gpus")) == ["6", "7"]
