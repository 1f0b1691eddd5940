"""The version comes from pyproject.toml, or from the metadata that is built from it."""

import tomllib
from importlib import metadata
from pathlib import Path

import pytest

import fl_lowrank
from fl_lowrank.runtime.version import read_version
from tests.support.sources import ROOT


def test_clone_has_the_version_of_its_project_and_a_changelog_entry() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    assert fl_lowrank.__version__ == project["version"]
    assert f"\n## {project['version']} " in (ROOT / "CHANGELOG.md").read_text("utf-8")


def test_bundle_has_its_own_version_beside_an_installed_release(tmp_path: Path) -> None:
    text = '[project]\nname = "fl-lowrank"\nversion = "9.8.7"'
    (tmp_path / "pyproject.toml").write_text(text)
    assert read_version(tmp_path) == "9.8.7"


@pytest.mark.parametrize(
    "text", [None, "", "[project", '[project]\nname = "app"\nversion = "9.8.7"']
)
def test_installed_package_ignores_other_project_files(
    tmp_path: Path, text: str | None
) -> None:
    if text is not None:
        (tmp_path / "pyproject.toml").write_text(text)
    assert read_version(tmp_path) == metadata.version("fl-lowrank")


def test_version_is_unknown_without_project_file_and_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.path", [])
    assert read_version(tmp_path) == "unknown"
