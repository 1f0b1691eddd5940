"""Locks on network drives, where lock files go stale and locking can fail."""

from __future__ import annotations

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
from tests.support.platforms import posix_only

pytestmark = posix_only("an open file cannot be deleted on Windows")
LOCK = locked_files.lock_descriptor


def build_error(code):
    return OSError(code, os.strerror(code))


def break_locks(patch, code, paths=None):
    """Let the locking of some files, or of all, raise an error."""
    inodes = None if paths is None else {path.stat().st_ino for path in paths}

    def lock(fd, *, blocking):
        if inodes is None or os.fstat(fd).st_ino in inodes:
            raise build_error(code)
        return LOCK(fd, blocking=blocking)

    patch.setattr(locked_files, "lock_descriptor", lock)


@pytest.mark.parametrize("required", [False, True])
@pytest.mark.parametrize("stale_call", ["flock", "fstat", None])
def test_a_lock_file_that_its_holder_deletes_is_opened_again(
    stale_call, required, tmp_path, monkeypatch
):
    path, fstat = tmp_path / "lock", os.fstat
    to_delete = [path] * 3

    def lock(fd, *, blocking):
        if to_delete:
            to_delete.pop().unlink()
            if stale_call == "flock":
                raise build_error(errno.ESTALE)
        return LOCK(fd, blocking=blocking)

    def stat(fd):
        if stale_call == "fstat" and not fstat(fd).st_nlink:
            raise build_error(errno.ESTALE)
        return fstat(fd)

    with monkeypatch.context() as patch:
        patch.setattr(locked_files, "lock_descriptor", lock)
        patch.setattr(os, "fstat", stat)
        with locked_files.locked(path, 0.0, required=required) as is_locked:
            assert is_locked
            with pytest.raises(ProtocolError):
                locked_files.acquire(path, 0.0)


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


@pytest.mark.ci
def test_without_locks_a_command_passes_a_stale_claim_and_warns_once(
    tmp_path, monkeypatch, capsys
):
    RunFolder.named(str(tmp_path / "x")).write(".lock-1.json", {".": {}})
    break_locks(monkeypatch, errno.ENOLCK)
    flags = "digits --only single,gossip-2 --model logistic --max-steps 1 --name x"
    assert main([*flags.split(), "--out", str(tmp_path)]) == 0
    assert "".join(capsys.readouterr()).count("unprotected") == 1
