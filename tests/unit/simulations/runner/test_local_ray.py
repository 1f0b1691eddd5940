"""The runner keeps Ray on this machine, without changing the user's home folder."""

import os
import tempfile
from pathlib import Path

import pytest

from simulations.runner.local_ray import (
    CLUSTER_CONFIG,
    NO_REPORTS,
    THIS_MACHINE_ONLY,
    local_environment,
    make_home,
)
from simulations.runner.superlink import LocalSuperLink
from tests.support.platforms import posix_only

pytestmark = posix_only("symbolic links and HOME")


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a user with an empty home folder and no settings for Ray."""
    home = tmp_path / "user"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    for name in (*NO_REPORTS, *THIS_MACHINE_ONLY, "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    return home


def test_ray_home_links_to_the_users_files(home: Path, tmp_path: Path) -> None:
    (home / "labels.txt").write_text("cat")
    (home / CLUSTER_CONFIG).write_text("max_workers: 2")
    make_home(tmp_path / "ray")
    assert (tmp_path / "ray" / "labels.txt").read_text() == "cat"
    assert (tmp_path / "ray" / CLUSTER_CONFIG).read_text() == "{}"
    assert (home / CLUSTER_CONFIG).read_text() == "max_workers: 2"


def test_ray_home_is_created_if_the_user_has_no_home_folder(
    home: Path, tmp_path: Path
) -> None:
    home.rmdir()
    make_home(tmp_path / "ray")
    assert os.listdir(tmp_path / "ray") == [CLUSTER_CONFIG]


def test_caches_and_paths_stay_in_the_home_of_the_user(home: Path) -> None:
    given = {"HF_HOME": "~/models", "XDG_STATE_HOME": "/state", "PROMPT": "~root"}
    found = local_environment(given, Path("/temporary"))
    assert found["HOME"] == "/temporary"
    assert found["HF_HOME"] == str(home / "models")
    assert found["XDG_CACHE_HOME"] == str(home / ".cache")
    assert (found["XDG_STATE_HOME"], found["PROMPT"]) == ("/state", "~root")


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize("address", ["", "127.0.0.2:6379"])
def test_ray_joins_only_the_cluster_that_is_named(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also holds if the temporary path is too long for Ray, as on macOS."""
    folder = tmp_path / ("long" * 10)
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.3:6379")
    link = LocalSuperLink(tmp_path / "log", ray_address=address)
    found = link.environment()
    link.__exit__()
    assert found["RAY_ADDRESS"] == (address or "local")
    assert found["RAY_USAGE_STATS_REPORT_URL"] == "off"
