"""Each run has its own folder and process."""

import os
import pickle
import time
from pathlib import Path

import pytest

from fl_lowrank.compare.running import neighbors
from fl_lowrank.compare.running.app import pickle_object
from fl_lowrank.compare.running.workspace import Relocation, Workspace
from tests.support.compared_folders import write_app
from tests.support.platforms import posix_only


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


def write_files(folder, names, text="old"):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@posix_only("symbolic links")
def test_a_neighbor_is_kept_or_named_unless_it_is_shared(tmp_path, monkeypatch):
    monkeypatch.setattr(neighbors, "_MAX_FILE_BYTES", 10)
    monkeypatch.setattr(neighbors, "_MAX_ENTRIES", 5)
    app = tmp_path / "a/b/app"
    write_app(app)
    kept = ["../results/history.txt", "../log.txt", "../../results/1/history.txt"]
    write_files(app, [*kept, "../cache/0", *(f"../many/{i}/x" for i in range(5))])
    write_files(app, ["../results/model.pt"], "too large for a copy")
    workspace = Workspace(app, ["../cache"])
    copy = workspace.copy_to(tmp_path / "run/app")
    time.sleep(0.05)  # the clock of a file system is coarse
    assert len(list((copy / "../many").rglob("x"))) == 5
    named = ["../many/1/x", "../many/new", "../results/model.pt"]
    write_files(copy, [*kept, *named, "../cache/0"], "new")
    (copy / "../many/0/x").unlink()
    workspace.check_neighbors(tmp_path / "run")
    assert {(app / name).read_text() for name in kept} == {"old"}
    assert (app / "../cache/0").read_text() == "new"
    assert workspace.list_changes() == ["../many/0", *named]


@posix_only("symbolic links")
def test_a_large_neighbor_is_searched_in_part_and_only_if_used(tmp_path, monkeypatch):
    if not neighbors._records_use_of_links(tmp_path):
        pytest.skip("this file system keeps no access times")
    monkeypatch.setattr(neighbors, "_MAX_ENTRIES", 5)
    monkeypatch.setattr(neighbors, "_MAX_CHECKED", 10)
    app = tmp_path / "a/b/app"
    write_app(app)
    used = [f"../used/{i}" for i in range(100)]
    other = [f"../other/{i}" for i in range(100)]
    write_files(app, used + other)
    workspace = Workspace(app, [])
    copy = workspace.copy_to(tmp_path / "run/app")
    time.sleep(0.05)
    write_files(copy, used, "by the run")
    write_files(app, other, "by another program")
    workspace.check_neighbors(tmp_path / "run")
    assert 0 < len(workspace.list_changes()) <= 10
    assert set(workspace.list_changes()) < set(used)


def test_an_error_in_pickled_code_names_its_file_and_line():
    def train():
        def step():
            raise ValueError("diverged")

        step()

    with pytest.raises(ValueError, match="diverged") as raised:
        pickle.loads(pickle_object(train))()
    assert [x.path for x in raised.traceback] == [Path(__file__)] * 3
    assert 'ValueError("diverged")' in str(raised.traceback[-1].statement)


def test_only_paths_into_the_copied_folder_are_moved(tmp_path):
    app = tmp_path / "app"
    copy = tmp_path / "copy"
    move = Relocation(app, copy, frozenset([app / "env"])).move
    assert move(app / "new") == copy / "new"
    assert move(f"{app}{os.sep}") == f"{copy}{os.sep}"
    for value in (f"{app}2", app / "env/lib", app / "../other", "app", "/\0", 3):
        assert move(value) == value
