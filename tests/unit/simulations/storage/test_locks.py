"""Locks on network drives, where lock files go stale and locking can fail."""

import errno
import os
from contextlib import suppress

import pytest

from fl_lowrank.clients.storage import locked_files
from fl_lowrank.errors import ProtocolError
from simulations.decentralised.main import main
from simulations.errors import SimulationError
from simulations.storage.locks import (
    check_unclaimed,
    claim_runs,
    lock_planning,
    lock_writing,
)
from simulations.storage.results import RunFolder
from tests.support.locks import break_locks, build_error, call_before_locking
from tests.support.platforms import posix_only

pytestmark = posix_only("an open file cannot be deleted on Windows")


@pytest.mark.parametrize("required", [False, True])
@pytest.mark.parametrize("sign", ["stale flock", "stale fstat", "renamed", "none"])
def test_a_lock_file_that_its_holder_deletes_is_opened_again(
    sign, required, tmp_path, monkeypatch
):
    path, fstat = tmp_path / "lock", os.fstat
    to_delete = [path] * 3

    def delete(_):
        if to_delete and sign == "renamed":
            to_delete.pop().rename(tmp_path / ".nfs0001")
        elif to_delete:
            to_delete.pop().unlink()
            if sign == "stale flock":
                raise build_error(errno.ESTALE)

    def stat(fd):
        if sign == "stale fstat" and not fstat(fd).st_nlink:
            raise build_error(errno.ESTALE)
        return fstat(fd)

    patience = 60.0 if sign == "none" else 0.0  # `FileLock` waits for its next poll
    with monkeypatch.context() as patch:
        call_before_locking(patch, delete)
        patch.setattr(os, "fstat", stat)
        with locked_files.locked(path, patience, required=required) as is_locked:
            assert is_locked
            with pytest.raises(ProtocolError):
                locked_files.acquire(path, 0.0)


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, 524])
def test_a_drive_without_locks_stops_only_a_required_lock(code, tmp_path, monkeypatch):
    break_locks(monkeypatch, code)
    with locked_files.locked(tmp_path / "lock", 0.0, required=False) as is_locked:
        assert not is_locked
        assert (tmp_path / "lock").exists()
    with pytest.raises(OSError, match=f"Errno {code}"):
        locked_files.acquire(tmp_path / "lock", 0.0, required=True)


def test_a_lock_creates_no_folder_and_follows_no_link(tmp_path):
    with pytest.raises(FileNotFoundError):
        locked_files.acquire(tmp_path / "missing" / "lock", 0.0)
    (tmp_path / "link").symlink_to("target")
    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        locked_files.acquire(tmp_path / "link", 0.0)
    assert os.listdir(tmp_path) == ["link"]


def test_only_the_locks_of_result_folders_are_open_to_the_group(tmp_path):
    umask = os.umask(0o002)
    try:
        with lock_planning(tmp_path), locked_files.locked(tmp_path / "lock", 0.0):
            modes = {x.name: x.stat().st_mode & 0o777 for x in tmp_path.iterdir()}
    finally:
        os.umask(umask)
    assert modes == {".lock-planning": 0o664, "lock": 0o600}


def test_a_folder_that_stays_stale_is_reported(tmp_path, monkeypatch):
    break_locks(monkeypatch, errno.ESTALE)
    with (
        pytest.raises(SimulationError, match=os.strerror(errno.ESTALE)),
        lock_planning(tmp_path),
    ):
        pass


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.EIO, errno.ESTALE])
@pytest.mark.parametrize("is_writer", [False, True])
def test_a_lock_that_cannot_be_tested_keeps_its_run(
    is_writer, code, tmp_path, monkeypatch
):
    run, other = tmp_path / "a", tmp_path / "b"
    claims = {} if is_writer else {run: {"lr": 1}}
    with lock_writing(run) if is_writer else claim_runs(tmp_path, claims):
        files = set(tmp_path.rglob(".lock*"))
        with monkeypatch.context() as patch:
            break_locks(patch, code, files)
            assert check_unclaimed(tmp_path, [other]) == claims
            with pytest.raises(
                SimulationError, match=r"not be tested.*delete .*\.lock"
            ):
                check_unclaimed(tmp_path, [run])
        assert set(tmp_path.rglob(".lock*")) == files
        with pytest.raises(SimulationError, match="wait until that command ends"):
            check_unclaimed(tmp_path, [run])


def test_a_host_without_locks_leaves_the_claims_of_other_hosts(
    tmp_path, monkeypatch, capsys
):
    run = tmp_path / "a"
    with claim_runs(tmp_path, {run: {}}), lock_writing(run):
        files = set(tmp_path.rglob(".lock*"))
        break_locks(monkeypatch, errno.ENOSYS)
        assert check_unclaimed(tmp_path, [run]) == {}
        assert set(tmp_path.rglob(".lock*")) == files
    assert not capsys.readouterr().err


def test_a_claim_that_is_replaced_while_it_is_read_still_counts(tmp_path, monkeypatch):
    errors, read = [build_error(errno.ESTALE)], RunFolder.read

    def read_over_nfs(folder, name):
        with suppress(IndexError):
            raise errors.pop()
        return read(folder, name)

    monkeypatch.setattr(RunFolder, "read", read_over_nfs)
    with claim_runs(tmp_path, {tmp_path / "a": {}}):
        assert check_unclaimed(tmp_path, [tmp_path / "b"]) == {tmp_path / "a": {}}


def test_without_locks_a_command_passes_a_stale_claim_and_warns_once(
    tmp_path, monkeypatch, capsys
):
    RunFolder.named(str(tmp_path / "x")).write(".lock-1.json", {".": {}})
    break_locks(monkeypatch, errno.ENOLCK)
    flags = "digits --only single,gossip-2 --model logistic --max-steps 1 --name x"
    assert main([*flags.split(), "--out", str(tmp_path)]) == 0
    assert "".join(capsys.readouterr()).count("unprotected") == 1
