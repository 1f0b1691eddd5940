"""``compare --out`` resumes a script's runs."""

import subprocess
import sys

import pytest

from tests.support.compared_folders import write_app


@pytest.fixture(autouse=True)
def app_folder(tmp_path, monkeypatch):
    write_app(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fl_lowrank.compare.comparison.draw_metrics", lambda *_: None)


SCRIPT = """
import sys, torch
from flwr.client import NumPyClient
from flwr.server.strategy import FedAvg
from fl_lowrank.compare import compare_app

DATA = torch.ones(3)

class Site(NumPyClient):
    def get_parameters(self, config):
        return [DATA.numpy()]

    def fit(self, parameters, config):
        sys.path.append("../common")
        import steps
        return [parameters[0] + steps.SIZE], 1, {}

compare_app(
    lambda: FedAvg(fraction_evaluate=0), lambda context: Site().to_client(),
    num_clients=2, num_rounds=1, presets=["default"], control=False, out="report",
    seeds=1,
)
"""


def test_a_script_resumes_until_a_module_outside_its_folder_changes(tmp_path):
    def run(script):
        (tmp_path / "work/main.py").write_text(script)
        options = {"capture_output": True, "text": True}
        done = subprocess.run([sys.executable, "main.py"], cwd="work", **options)
        assert done.returncode == 0, done.stderr
        return done.stderr

    for name in ("work", "common"):
        (tmp_path / name).mkdir()
    (tmp_path / "common/steps.py").write_text("SIZE = 1")
    run(SCRIPT)
    assert "Reusing 3 finished runs" in run(SCRIPT.replace("seeds=1", "seeds=2"))
    (tmp_path / "common/steps.py").write_text("SIZE = 2")
    assert "steps.py). Moved the results" in run(SCRIPT)
