"""Tests for vendoring, which copies fl-lowrank into an app."""

import runpy
import shutil
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import fl_lowrank
from fl_lowrank.errors import SettingError
from fl_lowrank.tools import vendor
from tests.support.examples import FOLDER
from tests.support.sources import ROOT


@pytest.fixture
def app(tmp_path: Path) -> Path:
    return Path(shutil.copytree(FOLDER / "quickstart", tmp_path / "app"))


def test_copy_has_all_sources_with_license_and_version(app: Path) -> None:
    copy = vendor.vendor(app)
    sources = list((ROOT / "fl_lowrank").rglob("*.py"))
    for name in ("clients", "compare", "strategies"):
        assert (copy / name / "__init__.py").is_file()
        sources += (ROOT / name).rglob("*.py")
    assert len(list(copy.rglob("*.py"))) == len(sources)
    assert (copy / "LICENSE.md").read_text() == (ROOT / "LICENSE").read_text()
    assert f"fl-lowrank {fl_lowrank.__version__}\n" in (copy / vendor.NOTE).read_text()


def test_copy_keeps_the_version_that_it_was_made_from(
    app: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the app's version nor that of an installed release is the copy's."""
    monkeypatch.setattr(vendor, "__version__", "9.8.7")
    module = vendor.vendor(app) / "runtime" / "version.py"
    assert runpy.run_path(str(module))["VERSION"] == "9.8.7"


@pytest.mark.parametrize("name", ["rng.py", "notes.txt"])
def test_only_an_unchanged_copy_is_replaced(app: Path, name: str) -> None:
    copy = vendor.vendor(app)
    compiled = copy / "__pycache__" / "rng.pyc"  # created when the app runs
    compiled.parent.mkdir()
    compiled.touch()
    assert vendor.vendor(app) == copy
    assert not compiled.exists()

    (copy / name).write_text("changed")
    with pytest.raises(SettingError, match="found other files"):
        vendor.vendor(app)
    assert (copy / name).read_text() == "changed"


def test_folder_without_an_app_is_left_unchanged(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match=r"found no pyproject\.toml"):
        vendor.vendor(tmp_path)
    assert not list(tmp_path.iterdir())
    with pytest.raises(SettingError, match="would replace"):
        vendor.vendor(ROOT)


def test_requirements_match_the_package_dependencies() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    declared = {r.name: r for r in map(Requirement, project["dependencies"])}
    needed = {r.name: r for r in map(Requirement, vendor.REQUIREMENTS)}
    # Flower depends on numpy and rich, and constriction is optional. Only
    # `fl-lowrank compare` needs cloudpickle and psutil.
    assert declared.keys() == {
        "flwr",
        "torch",
        "numpy",
        "constriction",
        "rich",
        "cloudpickle",
        "psutil",
        *needed,
    }
    assert needed["filelock"] == declared["filelock"]


def test_copy_with_windows_line_endings_counts_as_unmodified(app: Path) -> None:
    path = vendor.vendor(app) / "rng.py"
    original = path.read_bytes()
    path.write_bytes(b"\r\n".join(original.splitlines()) + b"\r\n")
    vendor.vendor(app)
    assert path.read_bytes() == original


def test_command_reports_files_that_flower_omits(
    app: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert vendor.main([str(app)]) == 0
    project = app / "pyproject.toml"
    key, publisher = "fab-include = ", 'publisher = "fl-lowrank"\n'
    for patterns, code in (
        (["LICENSE", "quickstart/**"], 1),
        (["LICENSE", "quickstart/**", "fl_lowrank/**"], 0),
    ):
        text = (FOLDER / "quickstart" / "pyproject.toml").read_text()
        text = text.replace(publisher, f"{publisher}{key}{patterns}\n")
        project.write_text(text)
        assert vendor.main([str(app)]) == code
    assert 'add "fl_lowrank/**" to fab-include' in capsys.readouterr().err
