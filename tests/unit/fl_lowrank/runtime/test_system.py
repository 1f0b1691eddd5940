"""Operations that differ between Windows and POSIX systems."""

import io
import os
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from fl_lowrank.runtime import system
from fl_lowrank.runtime.files import write_atomically
from tests.support.platforms import posix_only


def test_file_is_replaced_although_a_reader_has_it_open(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with path.open("rb") as reader:
        closing = threading.Timer(0.05, reader.close)
        closing.start()
        write_atomically(path, [b"new"])
        closing.join()
    assert path.read_bytes() == b"new"
    assert list(tmp_path.iterdir()) == [path]


def test_denied_access_is_retried_for_a_limited_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(system, "_IN_USE_SECONDS", 3 * system._POLL_SECONDS)
    denials = 0

    def operation() -> str:
        nonlocal denials
        denials -= 1
        if denials >= 0:
            raise PermissionError
        return "done"

    denials = 3
    assert system.retry_while_in_use(operation) == "done"
    denials = 4
    with pytest.raises(PermissionError):
        system.retry_while_in_use(operation)


def test_files_are_opened_in_binary_mode(tmp_path: Path) -> None:
    data = b"a\r\nb\x1a"  # text mode on Windows would drop two of these bytes
    (tmp_path / "file").write_bytes(data)
    fd = system.open_no_follow(tmp_path / "file", os.O_RDWR)
    assert os.read(fd, 99) == data
    os.close(fd)


def test_state_folder_follows_the_convention_of_the_system(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("LOCALAPPDATA", str(tmp_path / "local"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "xdg"))
    assert system.user_state_folder() == tmp_path / "xdg"
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr(sys, "platform", "win32")
    assert system.user_state_folder() == tmp_path / "local"
    monkeypatch.setattr(sys, "platform", "linux")
    assert system.user_state_folder() == Path.home() / ".local" / "state"


@posix_only("Windows has neither user ids nor /var/tmp")
def test_temp_folder_is_on_disk_and_separate_for_each_user(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    name = f"app-{os.geteuid()}"
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert system.user_temp_folder("app") == tmp_path / name
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    assert system.user_temp_folder("app") == Path("/var/tmp") / name
    monkeypatch.delenv("TMPDIR")
    assert system.user_temp_folder("app") == Path("/var/tmp") / name
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    assert system.user_temp_folder("app") == tmp_path / name


def test_cp1252_output_escapes_other_characters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written = io.BytesIO()
    stream = io.TextIOWrapper(written, "cp1252", newline="\n", write_through=True)
    monkeypatch.setattr(sys, "stdout", stream)
    system.escape_unencodable_output()
    print("± ├")
    assert written.getvalue() == b"\xb1 \\u251c\n"
