"""The temporary folder of a simulation exists as long as a process uses it."""

import errno
import multiprocessing
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path

import pytest

from fl_lowrank.clients.storage import simulation_folder
from fl_lowrank.clients.storage.simulation_folder import Scratch
from fl_lowrank.errors import SettingError
from tests.support import processes
from tests.support.locks import break_locks
from tests.support.platforms import posix_only


def run_id(number: int) -> bytes:
    return bytes([number]) * 16


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "scratch"


def use(folder: Path) -> Path:
    (folder / "below").mkdir()
    (folder / "below" / "file").write_text("x")
    return folder


def leave_a_file(root: Path) -> None:
    """Write a file to a folder, and exit without releasing the folder."""
    (Scratch(root).folder(run_id(7)) / "file").write_text("x")
    os._exit(1)  # like a kill, this skips all cleanup


def test_last_user_removes_the_folder(root: Path) -> None:
    first, second = Scratch(root), Scratch(root)
    folder = use(first.folder(run_id(1)))
    assert first.folder(run_id(1)) == second.folder(run_id(1)) == folder
    first.close()
    assert (folder / "below" / "file").exists()
    second.close()
    assert list(root.iterdir()) == []


def test_folder_of_a_killed_process_is_removed_after_an_hour(root: Path) -> None:
    with pytest.raises(BrokenProcessPool):
        processes.run(leave_a_file, root)
    left = root / run_id(7).hex()
    assert (left / "file").exists()
    (root / f"{left.name}-0123abcd").mkdir()  # killed during a removal
    (root / "notes").mkdir()
    mine = Scratch(root)
    mine.folder(run_id(1))
    # Another process of the same simulation may still need the folder.
    assert {p.name for p in root.iterdir()} == {"notes", run_id(1).hex(), left.name}
    then = time.time() - 1.1 * simulation_folder.ABANDONED_AFTER_SECONDS
    os.utime(left / "in-use-0", (then, then))
    mine.folder(run_id(2))
    names = {"notes", run_id(1).hex(), run_id(2).hex()}
    assert {p.name for p in root.iterdir()} == names
    mine.close()


def test_folders_in_use_are_not_swept(root: Path) -> None:
    first, second = Scratch(root), Scratch(root)
    folder = use(first.folder(run_id(1)))
    second.folder(run_id(2))
    assert (folder / "below" / "file").exists()
    first.close()
    assert second.folder(run_id(2)).exists()
    second.close()


def test_folders_idle_for_a_day_are_released(root: Path) -> None:
    mine, other = Scratch(root), Scratch(root)
    folders = [mine.folder(run_id(i)) for i in range(10)]
    assert other.folder(run_id(2)).exists()
    for folder in folders[:4]:
        then = time.time() - 1.1 * simulation_folder.MAX_IDLE_SECONDS
        for marker in folder.iterdir():
            os.utime(marker, (then, then))
    mine.folder(run_id(1))
    other.folder(run_id(3))  # used again by another process
    mine.folder(run_id(10))
    assert [f.exists() for f in folders] == [False, True, False, *[True] * 7]
    other.close()
    mine.close()
    assert list(root.iterdir()) == []
    again = mine.folder(run_id(1))
    assert again.exists()
    mine.close()


@posix_only("Windows cannot remove an open marker")
def test_folders_that_the_server_has_removed_are_released(root: Path) -> None:
    mine = Scratch(root)
    for folder in [mine.folder(run_id(i)) for i in range(3)]:
        shutil.rmtree(folder)
    resumed = mine.folder(run_id(1))
    assert list(mine._held) == [resumed]
    assert (resumed / "in-use-0").exists()
    mine.close()


@posix_only("Windows has no fork")
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_neither_removes_nor_trusts_its_parents_locks(
    root: Path,
) -> None:
    mine = Scratch(root)
    folder = use(mine.folder(run_id(1)))

    def use_in_child() -> None:
        mine.close()
        assert mine.folder(run_id(1)) == folder
        assert mine._held[folder][0].name == "in-use-1"
        mine.close()

    child = multiprocessing.get_context("fork").Process(target=use_in_child)
    child.start()
    child.join()
    assert child.exitcode == 0
    assert (folder / "below").exists()  # the parent still has it
    mine.close()
    assert not folder.exists()


@posix_only("Windows has no mode bits")
def test_world_writable_or_symlinked_root_is_rejected(root: Path) -> None:
    root.mkdir()
    root.chmod(0o777)
    with pytest.raises(SettingError, match="drwxrwxrwx"):
        Scratch(root).folder(run_id(1))
    root.rmdir()
    (root.parent / "elsewhere").mkdir(mode=0o700)
    root.symlink_to(root.parent / "elsewhere")
    with pytest.raises(SettingError, match="lrwxrwxrwx"):
        Scratch(root).folder(run_id(1))


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EROFS])
def test_full_or_read_only_disk_does_not_stop_a_run(
    root: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """Ray may start other processes at any time."""
    first = Scratch(root)
    folder = use(first.folder(run_id(1)))
    original = os.open

    def refuse(path: Path, flags: int, *args: int) -> int:
        if flags & os.O_CREAT:
            raise OSError(code, os.strerror(code))
        return original(path, flags, *args)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", refuse)
        assert Scratch(root).folder(run_id(1)) == folder
    assert (folder / "below" / "file").exists()
    first.close()


def test_without_locks_folders_are_used_and_not_removed(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without locks, as on some network drives, other users cannot be detected."""
    break_locks(monkeypatch, errno.ENOLCK)
    first, second = Scratch(root), Scratch(root)
    folder = use(first.folder(run_id(1)))
    assert second.folder(run_id(1)) == folder
    second.close()
    assert (folder / "below" / "file").exists()


@posix_only("earlier releases ran only there")
def test_folder_held_by_an_earlier_release_is_shared_and_kept(root: Path) -> None:
    import fcntl

    folder = root / run_id(1).hex()
    root.mkdir(mode=0o700)
    folder.mkdir()
    mine = Scratch(root)
    with (folder / "in-use").open("wb") as marker:
        fcntl.flock(marker, fcntl.LOCK_SH)
        assert mine.folder(run_id(1)) == folder
        mine.close()
        assert folder.exists()
    mine.folder(run_id(1))
    mine.close()
    assert list(root.iterdir()) == []


def test_concurrent_users_never_lose_a_claimed_folder(root: Path) -> None:
    def claim_repeatedly(number: int) -> None:
        scratch = Scratch(root)
        for _ in range(20):
            path = scratch.folder(run_id(1)) / f"file-{number}"
            path.write_bytes(b"x")
            assert path.read_bytes() == b"x"
            scratch.close()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(claim_repeatedly, range(4)))
    assert not (root / run_id(1).hex()).exists()
