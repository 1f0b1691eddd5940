"""A run on Ray contacts no other host."""

import json
import os
from pathlib import Path

import pytest

from fl_lowrank.clients.storage.base import VARIABLE
from simulations.runner.local_ray import (
    CLUSTER_CONFIG,
    NO_REPORTS,
    THIS_MACHINE_ONLY,
)
from simulations.runner.superlink import LocalSuperLink
from tests.loopback_only.sitecustomize import LOG_VARIABLE
from tests.support.platforms import posix_only
from tests.support.simulation_runs import ONE_WORKER, REPOSITORY, run

pytestmark = posix_only("symbolic links and HOME")

#: Records what Ray's process sees when it decides whether to query cloud providers.
WATCH = f"""
import json, os, pathlib, sys

def watch(event, arguments):
    if event == "open" and str(arguments[0]).endswith("{CLUSTER_CONFIG}"):
        if arguments[1] == "r":
            seen = [os.path.isfile(arguments[0]), dict(os.environ)]
            pathlib.Path(__file__).with_name("seen").write_text(json.dumps(seen))

sys.addaudithook(watch)
"""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a user with an empty home folder and no settings for Ray."""
    home = tmp_path / "user"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    for name in (*NO_REPORTS, *THIS_MACHINE_ONLY, "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    return home


def test_a_run_contacts_no_other_host(home: Path, tmp_path: Path) -> None:
    """The loopback-only guard would reject a request, and fail this test."""
    with LocalSuperLink(tmp_path / "superlink.log") as link:  # does not start Ray
        assert Path(link.environment()["HOME"], CLUSTER_CONFIG).is_file()
        assert link.environment().items() >= NO_REPORTS.items()

    hook = tmp_path / "hook"
    hook.mkdir()
    (hook / "sitecustomize.py").write_text(WATCH)
    ended = run(
        tmp_path,
        *("--num-clients", "2", "--num-rounds", "2"),
        *("--set", "train-samples=100", "--set", "checkpoint=~/run.ckpt"),
        environment=ONE_WORKER
        | {"PYTHONPATH": f"{hook}:{REPOSITORY}", VARIABLE: "~/state"},
    )
    assert ended.exit_code == 0, ended
    has_config, environment = json.loads((hook / "seen").read_text())
    assert has_config
    assert environment.items() >= (NO_REPORTS | THIS_MACHINE_ONLY).items()
    assert environment[LOG_VARIABLE] == os.environ[LOG_VARIABLE]
    assert not Path(environment["HOME"]).exists()
    # Libraries such as matplotlib create their cache and settings folders.
    assert set(os.listdir(home)) - {".cache", ".config"} == {
        "run.ckpt",
        "run.ckpt.references",
        "state",
    }
    assert any(home.glob("state/*.memory"))
