"""Cleanup removes old state files, and leaves other files alone."""

import os
import time
from dataclasses import replace
from pathlib import Path

import pytest

from fl_lowrank.clients import FileHome
from fl_lowrank.clients.storage import cleanup
from fl_lowrank.feedback_state.client import ClientState
from tests.support.client_states import FULL, context
from tests.support.platforms import posix_only

DAY = 86_400.0


def run_id(number: int) -> bytes:
    return bytes([number]) * 16


def save_state(home: FileHome, number: int, key: object = None) -> Path:
    """Save a client state and a later protocol state; return the state file's path."""
    memory = replace(FULL, run_id=run_id(number))
    for seen in ((1, 1), (1, 2)):
        with home.open(context(key), memory.run_id) as slot:
            slot.save(replace(slot.memory or memory, seen=seen))
    path = home.path(context(key), memory.run_id)
    assert path.exists()
    assert path.with_suffix(".state").exists()
    return path


def set_age(path: Path, days: float) -> None:
    then = time.time() - days * DAY
    os.utime(path, (then, then))


@pytest.fixture
def home(tmp_path: Path) -> FileHome:
    return FileHome(tmp_path)


def test_state_of_many_interleaved_runs_is_kept(
    home: FileHome,
) -> None:
    paths = [save_state(home, i) for i in range(12)]
    for path in paths:
        set_age(path, 29.0)
    save_state(home, 0)
    save_state(home, 99)
    assert all(path.exists() for path in paths)


@pytest.mark.parametrize("used", [".state", "-reference.full"])
def test_any_recent_file_keeps_all_files_of_its_run(home: FileHome, used: str) -> None:
    """Evaluation, for example, writes only the protocol state."""
    paths = []
    for number in (1, 2):
        with home.open(context(), run_id(number), "reference") as slot:
            slot.save(ClientState(run_id(number), "reference"))
        memory = save_state(home, number)
        paths.append(list(memory.parent.glob(f"{run_id(number).hex()}*")))
        assert len(paths[-1]) == 4  # including the link to the reference model
        for path in paths[-1]:
            set_age(path, 31.0)
    set_age(home.folder / paths[1][0].parent / f"{run_id(2).hex()}{used}", 1.0)
    save_state(home, 3)
    assert not any(path.exists() for path in paths[0])
    assert all(path.exists() for path in paths[1])


def test_state_older_than_30_days_is_removed(home: FileHome) -> None:
    old, older = save_state(home, 1), save_state(home, 2)
    for path, days in ((old, 29.0), (older, 31.0)):
        set_age(path, days)
        set_age(path.with_suffix(".state"), days)
    save_state(home, 3)
    assert old.exists()
    assert not older.exists()
    assert not older.with_suffix(".state").exists()


def test_folders_of_inactive_clients_are_removed(home: FileHome) -> None:
    gone, fresh, held = (save_state(home, 1, key=k).parent for k in (1, 2, 3))
    foreign = save_state(home, 1, key=4).parent
    (foreign / "notes.txt").write_text("mine")
    lookalike = home.folder / "somebody.memory"
    lookalike.mkdir()
    (lookalike / "x.full").write_text("mine")
    plain = home.folder / "photos"
    plain.mkdir()
    with home.open(context(3), run_id(1)):
        for folder in (gone, held, foreign, lookalike, plain):
            set_age(folder, 31.0)
        set_age(fresh, 29.0)
        save_state(home, 1, key=5)
    assert not gone.exists()
    assert fresh.exists()
    assert len(list(held.iterdir())) == 3  # the folder was locked
    assert [p.name for p in foreign.iterdir()] == ["notes.txt"]
    assert [p.name for p in lookalike.iterdir()] == ["x.full"]
    assert plain.exists()


@posix_only("symbolic links need a privilege on Windows")
def test_cleanup_does_not_follow_symbolic_links(tmp_path: Path) -> None:
    home = FileHome(tmp_path / "home")
    outside = save_state(FileHome(tmp_path / "outside"), 1)
    save_state(home, 1)
    link = home.folder / "link.memory"
    link.symlink_to(outside.parent)
    set_age(outside.parent, 31.0)
    os.utime(link, (0, 0), follow_symlinks=False)
    save_state(home, 2)
    assert link.is_symlink()
    assert outside.exists()


def test_number_of_removals_per_cleanup_is_limited(
    home: FileHome, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cleanup, "_MAX_REMOVED", 2)
    for key in range(5):
        save_state(home, 1, key=key)
    for folder in home.folder.iterdir():
        set_age(folder, 31.0)
    save_state(home, 1, key="new")
    assert len(list(home.folder.iterdir())) == 4


@posix_only("Windows cannot delete the open lock file")
def test_deleted_folder_is_recreated(home: FileHome) -> None:
    path = save_state(home, 1)
    with home.open(context(), run_id(1)) as slot:
        for file in path.parent.iterdir():
            file.unlink()
        path.parent.rmdir()
        memory = slot.memory
        assert memory is not None
    with home.open(context(), run_id(1)) as slot:
        assert slot.memory is None
        slot.save(ClientState(run_id(1), "ef"))
    assert path.exists()


def test_many_folders_are_inspected_once_in_each_run(
    home: FileHome, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cleanup, "_MANY_FOLDERS", 2)
    first, *_ = [save_state(home, 1, key=key).parent for key in range(3)]
    set_age(first, 31.0)
    save_state(home, 1, key=3)
    assert first.exists()
    save_state(home, 2, key=3)
    assert not first.exists()
