"""Tests for atomic writes on file systems with limited features or permissions."""

import errno
import os
import stat
import tempfile
import time
from pathlib import Path

import pytest

from fl_lowrank.runtime.blocks import write_block
from fl_lowrank.runtime.files import (
    name_temporary_file,
    remove_leftovers,
    temporary_folder,
    write_atomically,
)
from tests.support.platforms import posix_only


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOSYS, errno.ENOTSUP])
def test_files_are_written_without_fsync_support(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """Some network file systems do not support fsync."""

    def refuse(fd: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", refuse)
    write_atomically(tmp_path / "file", [b"a", b"b"])
    assert (tmp_path / "file").read_bytes() == b"ab"
    assert len(list(tmp_path.iterdir())) == 1


@posix_only("Windows does not flush folders")
def test_files_are_written_to_an_unreadable_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A folder may be write-only. This is simulated, because root can read any."""
    original = os.open

    def refuse(path: Path, flags: int, *more: int) -> int:
        if flags & os.O_DIRECTORY:
            raise PermissionError(errno.EACCES, "Permission denied")
        return original(path, flags, *more)

    monkeypatch.setattr(os, "open", refuse)
    write_atomically(tmp_path / "file", [b"new"])
    assert (tmp_path / "file").read_bytes() == b"new"


def test_failed_fsync_raises_for_the_file_but_not_the_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed fsync of the folder is ignored, as the file is already in place."""
    path = tmp_path / "file"
    write_atomically(path, [b"old"])
    original, failing = os.fsync, [stat.S_ISREG]

    def fail(fd: int) -> None:
        if failing[0](os.fstat(fd).st_mode):
            raise OSError(errno.EIO, "Input/output error")
        original(fd)

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="Input/output error"):
        write_atomically(path, [b"new"])
    assert path.read_bytes() == b"old"
    failing[0] = stat.S_ISDIR
    write_atomically(path, [b"new"])
    assert path.read_bytes() == b"new"


def test_a_folder_that_is_not_writable_is_tried_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On Windows, ``tempfile`` mistakes this error for a name clash, and retries."""
    attempts = []

    def deny(path: object, *args: object) -> None:
        attempts.append(path)
        assert len(attempts) <= 3
        raise PermissionError(errno.EACCES, "Access is denied")

    with monkeypatch.context() as patch:
        patch.setattr("tempfile._os", type("Windows", (), vars(os) | {"name": "nt"}))
        for module in os, tempfile._os:
            patch.setattr(module, "open", deny)
            patch.setattr(module, "mkdir", deny)
        with pytest.raises(PermissionError):
            write_atomically(tmp_path / "file", [b"a"])
        with pytest.raises(PermissionError), temporary_folder(tmp_path, "a"):
            pass
        patch.setenv("TMPDIR", str(tmp_path))
        assert write_block(memoryview(b"a")) is None
    assert len(attempts) == 3


def test_only_leftovers_that_nobody_is_writing_are_removed(tmp_path: Path) -> None:
    own, busy, old = (name_temporary_file(tmp_path / name) for name in "abc")
    foreign, then = tmp_path / "0123456789abcdef.tmp", time.time() - 2 * 86_400
    for path in own, busy, old, foreign:
        path.touch()
    for path in old, foreign:
        os.utime(path, (then, then))
    remove_leftovers(tmp_path, "a")
    assert set(tmp_path.iterdir()) == {busy, foreign}
