"""State files are written atomically, private to their owner, and validated."""

import errno
import logging
import os
import random
import re
import shutil
import stat
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from fl_lowrank.clients import FileHome
from fl_lowrank.clients.storage import locked_files
from fl_lowrank.errors import SettingError, WireError
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.model.lazy import merge
from fl_lowrank.runtime import files as fll_files
from tests.support.client_states import (
    FID,
    FULL,
    NODE,
    OTHER_FID,
    assert_same,
    assert_same_state,
    context,
    numbers,
)
from tests.support.locks import break_locks
from tests.support.platforms import posix_only

NEWER = replace(
    FULL, seen=(1_790_000_001, 1), tensors={"w": numbers(50, 4)}, pending=(5, b"new")
)
LATER = replace(NEWER, seen=(1_790_000_002, 1), pending=None)


@pytest.fixture
def home(tmp_path: Path) -> FileHome:
    return FileHome(tmp_path / "memories")


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    flower = logging.getLogger("flwr")
    flower.addHandler(caplog.handler)
    yield caplog
    flower.removeHandler(caplog.handler)


def save_state(home: FileHome, memory: ClientState, key: object = None) -> None:
    with home.open(context(key), memory.run_id) as slot:
        slot.save(memory)


def load_state(
    home: FileHome, run_id: bytes = FID, key: object = None
) -> ClientState | None:
    with home.open(context(key), run_id) as slot:
        return slot.memory


def test_state_round_trip_is_bit_exact(home: FileHome) -> None:
    assert load_state(home) is None
    for memory in (FULL, NEWER, LATER, ClientState(FID, "plain"), FULL):
        save_state(home, memory)
        assert_same(load_state(home), memory)
        again = FileHome(home.folder)
        assert_same(load_state(again), memory)
        assert_same_state(again.peek(context(), FID), memory)


def test_each_client_and_run_has_separate_state(home: FileHome) -> None:
    save_state(home, FULL)
    assert load_state(home, OTHER_FID) is None
    assert load_state(home, key=3) is None
    assert home.peek(context(), OTHER_FID) is None
    save_state(home, replace(LATER, run_id=OTHER_FID))
    save_state(home, NEWER, key=3)
    assert_same(load_state(home), FULL)
    assert_same(load_state(home, OTHER_FID), replace(LATER, run_id=OTHER_FID))
    assert_same(load_state(home, key=3), NEWER)


def test_without_durability_files_are_the_same(tmp_path: Path) -> None:
    save_state(FileHome(tmp_path, durable=False), FULL)
    assert_same(load_state(FileHome(tmp_path)), FULL)


def test_bfloat16_entries_take_two_bytes(home: FileHome) -> None:
    tensors = {"w": torch.zeros(10_000, dtype=torch.bfloat16)}
    save_state(home, ClientState(FID, "ef(precision=bfloat16)", tensors=tensors))
    size = home.path(context(), FID).stat().st_size
    assert 20_000 < size < 20_600


def test_relative_folder_is_rejected() -> None:
    with pytest.raises(SettingError, match="expected an absolute path, found 'here'"):
        FileHome("here")
    assert FileHome("~/here").folder == Path.home() / "here"


# --- changes of the protocol state alone


def files(home: FileHome) -> dict[str, bytes]:
    return {p.name: p.read_bytes() for p in home.path(context(), FID).parent.iterdir()}


def test_protocol_state_change_does_not_rewrite_tensors(
    home: FileHome,
) -> None:
    save_state(home, NEWER)
    before = files(home)
    for seen in (5, 6):
        with home.open(context(), FID) as slot:
            assert slot.memory is not None
            now = replace(slot.memory, seen=(1_800_000_000, seen), pending=None)
            # As after an undelivered update: a new dict with the same tensors.
            slot.save(replace(now, tensors=dict(now.tensors)))
        assert files(home)[f"{FID.hex()}.full"] == before[f"{FID.hex()}.full"]
        assert len(files(home)[f"{FID.hex()}.state"]) < 500
        assert_same(load_state(home), now)
        assert_same_state(home.peek(context(), FID), now)
    save_state(home, FULL)
    assert files(home).keys() == before.keys()
    assert_same(load_state(home), FULL)


def test_protocol_state_of_another_body_is_ignored(home: FileHome) -> None:
    """This occurs if a process dies before it removes the old ``.state`` file."""
    save_state(home, NEWER)
    with home.open(context(), FID) as slot:
        assert slot.memory is not None
        slot.save(replace(slot.memory, seen=(1_800_000_000, 5)))
    state = home.path(context(), FID).with_suffix(".state")
    data = state.read_bytes()
    save_state(home, FULL)
    state.write_bytes(data)
    assert_same(load_state(home), FULL)


@pytest.mark.parametrize(
    "change",
    [
        {"tensors": {"w": NEWER.tensors["w"].clone()}},
        {"tensors": {}},
        {"state": {"w/q": numbers(4, 2, seed=1)}},
        {"state": {}},
        {"pending": (5, b"old")},
        {"pending": (6, b"new")},
    ],
)
def test_changed_tensors_or_payload_rewrite_the_file(
    home: FileHome, change: dict[str, object]
) -> None:
    save_state(home, NEWER)
    before = files(home)
    with home.open(context(), FID) as slot:
        assert slot.memory is not None
        after = replace(slot.memory, **change)
        slot.save(after)
    assert files(home).keys() == before.keys()
    assert files(home) != before
    assert_same(load_state(home), after)


def save_updates(home: FileHome, number: int) -> ClientState:
    """Save ``number`` updates, each after the previous one was applied."""
    with home.open(context(), FID) as slot:
        slot.save(replace(FULL, tensors={"w": numbers(1000)}, before=None))
    for turn in range(1, number + 1):
        with home.open(context(), FID) as slot:
            assert slot.memory is not None
            before = merge(slot.memory.tensors)
            new = {"w": numbers(1000, seed=turn)}
            memory = replace(FULL, tensors=new, pending=(turn, b""), before=before)
            loaded = dict(before)  # saving replaces the file of lazy tensors
            slot.save(memory)
    return replace(memory, before=loaded)


def test_rollback_tensors_are_not_written_twice(home: FileHome) -> None:
    memory = save_updates(home, 3)
    sizes = {name.rpartition(".")[2]: len(x) for name, x in files(home).items()}
    assert sizes.keys() == {"full", "before", "lock"}
    assert max(sizes.values()) < 1.2 * numbers(1000).nbytes
    assert_same(load_state(home), memory)
    for turn in (4, 5):  # two lost updates keep the same rollback tensors
        with home.open(context(), FID) as slot:
            assert slot.memory is not None
            assert slot.memory.before is not None
            lost = replace(memory, pending=(turn, b""), tensors={"w": numbers(9)})
            slot.save(replace(lost, before={**slot.memory.before}))
        assert_same(load_state(home), lost)
    save_state(home, replace(memory, before=None))
    assert files(home).keys() == {f"{FID.hex()}.full", "lock"}


@pytest.mark.usefixtures("both_shard_sizes")
def test_rollback_tensors_are_written_without_hard_links(
    home: FileHome, monkeypatch: pytest.MonkeyPatch
) -> None:
    def link(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr("fl_lowrank.clients.storage.file_slot.os.link", link)
    memory = save_updates(home, 2)
    assert files(home).keys() == {f"{FID.hex()}.full", "lock"}
    assert_same(load_state(home), memory)


@pytest.mark.parametrize("damage", ["missing", "cut", "another"])
@pytest.mark.usefixtures("both_shard_sizes")
def test_corrupted_rollback_file_is_rejected(home: FileHome, damage: str) -> None:
    save_updates(home, 2)
    path = home.path(context(), FID).with_suffix(".before")
    data = path.read_bytes()
    path.unlink()  # a hard link: do not modify the other file
    if damage == "cut":
        path.write_bytes(data[:-1])
    if damage == "another":
        path.write_bytes(home.path(context(), FID).read_bytes())
    memory = load_state(home)
    assert memory is not None
    assert torch.equal(memory.tensors["w"], numbers(1000, seed=2))
    assert memory.before is not None
    with pytest.raises(WireError):
        dict(memory.before)


# --- atomicity


class Killed(BaseException):
    """Simulates a kill; ``except Exception`` does not catch it."""


MAKE, SYNC, REPLACE, UNLINK = (
    (fll_files, "_create_temporary"),
    (fll_files.os, "fsync"),
    (fll_files.Path, "replace"),
    (fll_files.Path, "unlink"),
)
#: The call at which the process is killed, which occurrence of it, whether the kill
#: precedes the call, and whether the new state is expected afterwards.
KILL_POINTS = {
    "before making a file": (MAKE, 1, True, False),
    "after making a file": (MAKE, 1, False, False),
    "before synchronising the file": (SYNC, 1, True, False),
    "after synchronising the file": (SYNC, 1, False, False),
    "before replacing": (REPLACE, 1, True, False),
    "after replacing": (REPLACE, 1, False, True),
    "before synchronising the folder": (SYNC, 2, True, True),
    "after synchronising the folder": (SYNC, 2, False, True),
    "before removing the state": (UNLINK, 1, True, True),
    "after removing the state": (UNLINK, 1, False, True),
}


@pytest.mark.parametrize(
    ("death", "state_alone"),
    [
        *((death, False) for death in KILL_POINTS),
        # Writing only the protocol state removes no file.
        *(
            (death, True)
            for death, (what, *_) in KILL_POINTS.items()
            if what is not UNLINK
        ),
    ],
)
@pytest.mark.usefixtures("both_shard_sizes")
def test_kill_at_any_step_leaves_the_old_or_the_new_state(
    home: FileHome, monkeypatch: pytest.MonkeyPatch, death: str, state_alone: bool
) -> None:
    (where, name), attempt, before, is_new = KILL_POINTS[death]
    if sys.platform == "win32" and death.endswith("the folder"):
        pytest.skip("Windows does not flush folders")
    save_state(home, FULL)
    with home.open(context(), FID) as slot:
        assert slot.memory is not None
        old = replace(slot.memory, seen=(1_790_000_000, 2**41))
        slot.save(old)
    original = getattr(where, name)
    calls = 0

    def call_and_kill(*args: object, **kwargs: object) -> object:
        nonlocal calls
        calls += 1
        if calls == attempt and before:
            raise Killed
        result = original(*args, **kwargs)
        if calls == attempt:
            if (where, name) == MAKE:
                os.close(result[0])  # as the system does when a process is killed
            raise Killed
        return result

    with home.open(context(), FID) as slot, monkeypatch.context() as patch:
        assert slot.memory is not None
        new = replace(slot.memory, seen=(1_790_000_009, 0)) if state_alone else NEWER
        # A killed process cannot clean up.
        patch.setattr(locked_files.Path, "unlink", dying_unlink)
        patch.setattr(where, name, call_and_kill)
        with pytest.raises(Killed):
            slot.save(new)
    assert_same(load_state(FileHome(home.folder)), new if is_new else old)
    assert not [name for name in files(home) if name.endswith(".tmp")]
    save_state(home, LATER)
    assert_same(load_state(home), LATER)


def dying_unlink(self: Path, missing_ok: bool = False) -> None:
    raise Killed


def test_partially_written_file_is_ignored_and_removed(home: FileHome) -> None:
    save_state(home, FULL)
    half = home.path(context(), FID).with_name("abc.tmp")
    half.write_bytes(b"FLM1...")
    assert_same(load_state(home), FULL)
    assert not half.exists()


@pytest.mark.parametrize("state_alone", [False, True])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EROFS])
@pytest.mark.usefixtures("both_shard_sizes")
def test_full_disk_is_logged_once_and_keeps_the_old_state(
    home: FileHome,
    monkeypatch: pytest.MonkeyPatch,
    warnings: pytest.LogCaptureFixture,
    code: int,
    state_alone: bool,
) -> None:
    save_state(home, FULL)

    def fail(fd: int) -> None:
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        for _ in range(2):
            with home.open(context(), FID) as slot:
                assert slot.memory is not None
                before = slot.memory
                slot.save(
                    replace(before, error_dropped=False) if state_alone else NEWER
                )
                assert slot.memory is before
    # Two handlers may see a record.
    (warning,) = {id(r): r.getMessage() for r in warnings.records}.values()
    assert f"{home.path(context(), FID).stem}." in warning
    assert re.search(rf"of [1-9]\d* bytes \({os.strerror(code)}\).*Make room", warning)
    assert_same(load_state(home), FULL)
    save_state(home, NEWER)
    assert_same(load_state(home), NEWER)


def test_state_is_saved_on_file_systems_without_locks(
    home: FileHome, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some network drives do not support locks."""
    break_locks(monkeypatch, errno.ENOLCK)
    save_state(home, FULL)
    save_state(home, NEWER)
    assert_same(load_state(home), NEWER)


def test_path_below_a_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    home = FileHome(tmp_path / "file" / "below")
    with pytest.raises(SettingError, match="Not a directory"):
        load_state(home)
    with pytest.raises(SettingError, match="Not a directory"):
        home.peek(context(), FID)


def test_read_only_folder_does_not_stop_a_started_run(
    home: FileHome, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_state(home, FULL)

    def fail(*_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(os, "access", lambda path, mode: False)  # needed even for root
    for name in ("mkdir", "open"):
        monkeypatch.setattr(os, name, fail)
    for key in (None, "new"):  # also a client that is new to the run
        assert home.peek(context(key), FID) is None
        save_state(home, NEWER, key)
    for key in (None, "new"):
        with pytest.raises(SettingError, match=r"Cannot write|Read-only"):
            home.peek(context(key), OTHER_FID)
        with pytest.raises(SettingError, match=r"Cannot write|Read-only"):
            save_state(home, replace(NEWER, run_id=OTHER_FID), key)
    monkeypatch.undo()
    assert_same(load_state(home), FULL)


# --- corruption


def assert_lost(home: FileHome, warnings: pytest.LogCaptureFixture) -> None:
    warnings.clear()
    assert load_state(home) is None
    assert f"state of node-{NODE} in" in warnings.messages[0]
    assert "is lost" in warnings.messages[0]


@pytest.mark.parametrize("which", ["state", "full"])
@pytest.mark.usefixtures("both_shard_sizes")
def test_truncations_and_bit_flips_count_as_lost_state(
    home: FileHome, warnings: pytest.LogCaptureFixture, which: str
) -> None:
    rng = random.Random(2)
    save_state(home, FULL)
    with home.open(context(), FID) as slot:
        assert slot.memory is not None
        later = replace(slot.memory, seen=(1_800_000_000, 0))
        slot.save(later)
    assert_same(load_state(home), later)
    path = home.path(context(), FID).with_suffix(f".{which}")
    data = path.read_bytes()
    damaged = [data[:size] for size in range(len(data))]
    damaged += [data + b"\0", data + data, bytes(len(data)), b"FLM1" + b"\xff" * 9]
    for place in [*range(12), *rng.sample(range(len(data)), 100)]:
        flipped = bytearray(data)
        flipped[place] ^= 1 << rng.randrange(8)
        damaged.append(bytes(flipped))
    for content in damaged:
        if which == "state" and content[: len(data)] == data:
            continue  # trailing bytes in this file are ignored
        path.write_bytes(content)
        assert_lost(home, warnings)
        home.peek(context(), FID)  # may return anything, but must not raise
    save_state(home, NEWER)  # saving repairs the file
    assert_same(load_state(home), NEWER)


def test_foreign_and_special_files_count_as_lost_state(
    home: FileHome, warnings: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    save_state(home, FULL)
    save_state(home, replace(FULL, run_id=OTHER_FID))
    save_state(home, FULL, key=3)
    path = home.path(context(), FID)
    elsewhere = tmp_path / "elsewhere"
    elsewhere.write_bytes(path.read_bytes())
    makers: list[Callable[[], object]] = [
        lambda: shutil.copy(home.path(context(), OTHER_FID), path),
        lambda: shutil.copy(home.path(context(3), FID), path),
        path.mkdir,
    ]
    if sys.platform != "win32":
        makers += [lambda: path.symlink_to(elsewhere), lambda: os.mkfifo(path)]
    for make in makers:
        path.unlink()
        make()
        assert_lost(home, warnings)
        assert home.peek(context(), FID) is None
        if path.is_dir():
            path.rmdir()
        save_state(home, NEWER)
        assert_same(load_state(home), NEWER)
    assert elsewhere.exists()


@posix_only("files are not sparse by default on Windows")
def test_huge_sparse_file_is_not_read(
    home: FileHome, warnings: pytest.LogCaptureFixture
) -> None:
    """Reading its 2^40 bytes would exhaust the RAM."""
    save_state(home, FULL)
    path = home.path(context(), FID)
    os.truncate(path, 2**40)
    assert_lost(home, warnings)
    path.write_bytes(b"")
    os.truncate(path, 2**40)
    assert_lost(home, warnings)


# --- permissions and file names


@posix_only("Windows has no mode bits")
@pytest.mark.parametrize("mask", [0o000, 0o022])
def test_files_are_accessible_only_to_their_owner(home: FileHome, mask: int) -> None:
    before = os.umask(mask)
    try:
        save_state(home, NEWER)
        with home.open(context(), FID) as slot:
            assert slot.memory is not None
            slot.save(replace(slot.memory, error_dropped=False))
    finally:
        os.umask(before)
    folder = home.path(context(), FID).parent
    assert stat.S_IMODE(home.folder.stat().st_mode) == 0o700
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    found = {p.name: stat.S_IMODE(p.stat().st_mode) for p in folder.iterdir()}
    names = {"lock", f"{FID.hex()}.full", f"{FID.hex()}.state"}
    assert found == dict.fromkeys(names, 0o600)


HOSTILE = [
    "../../outside",
    "..",
    ".",
    "",
    "/etc/passwd",
    "a/b",
    "a\0b",
    "A",
    "a",
    "é",
    "x" * 5000,
    "line\nbreak",
    "\udcff",
    "-rf",
    "lock",
    3,
    True,
    1.5,
]


def test_hostile_client_keys_get_distinct_folders_inside_the_root(
    home: FileHome, tmp_path: Path
) -> None:
    paths = [home.path(context(key), FID) for key in HOSTILE]
    assert len({str(p.parent).lower() for p in paths}) == len(HOSTILE)
    for number, key in enumerate(HOSTILE):
        save_state(home, replace(FULL, base=number), key=key)
    for number, key in enumerate(HOSTILE):
        memory = load_state(home, key=key)
        assert memory is not None
        assert memory.base == number
    assert {p.name for p in tmp_path.iterdir()} == {"memories"}
    found = list(home.folder.iterdir())
    assert len(found) == len(HOSTILE)
    assert all(len(p.name) < 100 for p in found)
    assert all(p.parent.parent == home.folder for p in paths)
