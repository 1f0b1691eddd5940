"""An app in a subfolder may read files from the current folder."""

from pathlib import Path

import pytest

from fl_lowrank.compare import AppError, compare_app
from fl_lowrank.compare.record import RunRecord
from fl_lowrank.compare.running.app import App
from fl_lowrank.compare.running.missed_paths import find_missed_path
from fl_lowrank.compare.running.workspace import Workspace
from tests.support.compared_folders import write_app

MISSING = "FileNotFoundError: [Errno 2] No such file or directory: "


@pytest.fixture
def app(tmp_path):
    for name in ("fl/own.txt", "own.txt", "data/x.csv", "my data/x.csv"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    return App(tmp_path / "fl", ("server", "client"), {})


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (MISSING + "'data/x.csv'", "data/x.csv"),
        (MISSING + "'data'", "data"),
        (MISSING + "'my data/x.csv'", "my data/x.csv"),
        (MISSING + "'{app}/data/x.csv'", "data/x.csv"),
        (MISSING + "'data/output.pt'", "data"),
        ("FileNotFoundError: ./data/x.csv not found.", "data/x.csv"),
        ("OSError: Failed to open data/x.csv.\nValueError: no samples", "data/x.csv"),
        ('    MNIST("data")\nRuntimeError: Dataset not found.', "data"),
        (MISSING + "'absent.csv'", None),
        ("ValueError: cannot parse 'own.txt'", None),
        ("ValueError: the data has the byte '\0'", None),
    ],
)
def test_a_missed_path_is_found_in_an_error(error, expected, app, tmp_path):
    error = error.format(app=app.folder)
    found = find_missed_path(app, RunRecord(error=error), tmp_path)
    assert found == (expected and Path(expected))


def test_in_a_finished_run_only_the_messages_of_failed_clients_count(app, tmp_path):
    missed = RunRecord(client_errors=["OSError: can't open 'data'"])
    assert find_missed_path(app, missed, tmp_path) == Path("data")
    other = RunRecord(client_errors=['    model(batch["data"])\nValueError: empty'])
    assert find_missed_path(app, other, tmp_path) is None


def test_a_configured_path_counts_after_a_failure_below_the_current_folder(app):
    app.run_config["root"] = "data"
    top, failed = app.folder.parent, RunRecord(error="RuntimeError: no dataset")
    assert find_missed_path(app, failed, top) == Path("data")
    assert find_missed_path(app, RunRecord(), top) is None
    assert find_missed_path(app, RunRecord(error="'x.csv'"), top / "data") is None


@pytest.mark.parametrize("path", ["fl", "a/b/c/d/fl"])
def test_a_run_starts_in_a_copy_of_the_current_folder(path, tmp_path):
    top = tmp_path / "project"
    write_app(top / path)
    (top / "results.txt").write_text("old")
    workspace = Workspace(top / path, [])
    workspace.start_in(top)
    copy = workspace.copy_to(tmp_path / "run")
    start = workspace.locate_start(copy)
    assert start / path == copy
    assert (start / "results.txt").read_text() == "old"
    (start / "results.txt").write_text("new")
    assert (top / "results.txt").read_text() == "old"


def write_project(top, code):
    """Write an app that runs some code when it is imported, and a file above it."""
    write_app(top / "fl")
    (top / "goal.txt").write_text("old")
    with (top / "fl/compared_app.py").open("a") as file:
        file.write(f"\nimport pathlib\n{code}\n")


def test_an_app_that_fails_in_both_folders_shows_both_errors(tmp_path, monkeypatch):
    write_project(tmp_path, "open('goal.txt').close(); raise ValueError('a bug')")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(AppError, match=r"a bug\n.*own folder.*'goal.txt'"):
        compare_app("fl")
