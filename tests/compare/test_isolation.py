"""Each run has its own folder and process; see also ``tests/test_wheel.py``."""

from __future__ import annotations

import os

import pytest

from fl_lowrank.compare import compare_app
from fl_lowrank.compare.workspace import Workspace
from tests.compare.app import Client, build_legacy_strategy
from tests.compare.folders import write_app
from tests.platforms import posix_only


@posix_only("symbolic links")
def test_a_copy_protects_all_but_the_shared_paths(tmp_path):
    app = tmp_path / "app"
    write_app(app)
    (tmp_path / "outside").write_text("outside")
    (app / "link").symlink_to(tmp_path / "outside")
    (app / "cycle").symlink_to(app)
    (app / "env").mkdir()
    (app / "env" / "pyvenv.cfg").touch()
    copy = Workspace(app, ["data"]).copy_to(tmp_path / "run")
    for name in ("link", "results/model.pt", "data/download"):
        (copy / name).write_text("new")
    assert (copy / "../outside").read_text() == "outside"
    assert (app / "results/model.pt").read_text() == "an earlier result"
    assert (app / "data/download").exists()
    assert not (copy / "env").exists()


@pytest.mark.slow
def test_closures_are_compared_even_if_a_run_crashes(tmp_path, monkeypatch):
    def client_fn(context):
        if len(os.listdir(tmp_path / "out" / "logs")) == 2:
            os._exit(7)
        return Client(context).to_client()

    monkeypatch.chdir(tmp_path)
    comparison = compare_app(
        build_legacy_strategy, client_fn, num_rounds=2, presets="default", out="out"
    )
    assert comparison.is_repeatable
    assert "ended with code 7" in (tmp_path / "out/comparison.txt").read_text("utf-8")
    plots = {path.stem for path in tmp_path.glob("out/*.png")}
    assert plots == {"server-loss", "evaluate-loss", "evaluate-accuracy"}
