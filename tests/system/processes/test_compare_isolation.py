"""Each run of `compare` has processes of its own."""

import os
import sys
from pathlib import Path

from fl_lowrank.compare import compare_app
from fl_lowrank.compare.running.app import pack_app
from fl_lowrank.compare.running.job import Job
from fl_lowrank.compare.running.process import run_job
from fl_lowrank.compare.running.progress import Progress
from fl_lowrank.compare.running.workspace import Workspace
from tests.support.compared_app import Client, build_legacy_strategy


def test_closures_are_compared_even_if_a_run_crashes(tmp_path, monkeypatch):
    def client_fn(context):
        latest = max(tmp_path.glob("out/logs/*"), key=os.path.getmtime)
        if latest.name.startswith("default-"):
            os._exit(7)
        return Client(context).to_client()

    monkeypatch.chdir(tmp_path)
    comparison = compare_app(
        build_legacy_strategy,
        client_fn,
        num_rounds=2,
        presets="default",
        out="out",
        share="out",
        control=False,
    )
    assert comparison.is_repeatable
    assert "ended with code 7" in (tmp_path / "out/comparison.txt").read_text("utf-8")
    plots = {path.stem for path in tmp_path.glob("out/*.png")}
    assert plots == {"server-loss", "evaluate-loss", "evaluate-accuracy"}


def test_clients_get_neither_the_servers_globals_nor_the_original_folder(
    tmp_path, monkeypatch
):
    def build_strategy():
        sys.modules["tests.support.compared_app"].inputs_read.append("by the server")
        return build_legacy_strategy()

    def client_fn(context):
        assert not sys.modules["tests.support.compared_app"].inputs_read
        assert os.environ["OMP_WAIT_POLICY"] == "PASSIVE"
        (tmp_path / "state").touch()
        Path(context.run_config["out"]).touch()
        assert {"state", "model.pt"} <= set(os.listdir())
        return Client(context).to_client()

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("OMP_WAIT_POLICY", raising=False)
    app = pack_app(build_strategy, client_fn, 1, {"out": str(tmp_path / "model.pt")})
    run = run_job(Job(app, None, 0), Workspace(tmp_path, []), Progress(""), None)
    assert (run.error, run.failures, os.listdir()) == ("", [], [])
