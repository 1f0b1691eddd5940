"""Resumes a run from the files that a release, taken from git's history, writes."""

import logging
import shutil
from pathlib import Path

import pytest

from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE
from tests.releases.app import NUM_CLIENTS, distance, train
from tests.releases.peers import start_release

#: The releases from 0.10 on. Earlier ones lack an API, or shards, and are listed below.
RELEASES = (
    "7f7c0e3",
    "fdc20b1",
    "4c0c2ec",
    "7caf1d5",
    "3f4beb4",
    "0cb79b0",
    "f62a3f5",
    "e464188",
    "95796dc",
    "42b44e6",
    "6bbe198",
    "081dfb6",
    "bf2461b",
    "fe46292",
    "874d9c6",
    "7266d22",
    "b158141",
)
SHARD_BYTES = 50_000
#: The commit, the API and the size of a shard, if it is not the default.
CASES = [
    ("1d53238", "legacy", None),
    ("ae123ea", "legacy", SHARD_BYTES),
    ("ae123ea", "message", SHARD_BYTES),
    ("01fa5a9", "message", SHARD_BYTES),
    *((commit, "legacy", None) for commit in RELEASES),
    *((commit, "message", SHARD_BYTES) for commit in RELEASES),
]
NUM_ROUNDS = 4
SETTINGS = {"uplink": "topk(fraction=0.1)", "downlink": "ecsq(nmse=0.05)"}


def check_resume(
    commit: str,
    api: str,
    shard_bytes: int | None,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The checkpoint restores the model, and the state folder the residuals."""
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, str(shard_bytes or ""))
    written = tmp_path / "written"
    written.mkdir()

    def copy_run(name: str, state: str = "state") -> tuple[object, ...]:
        """Return the arguments of `train` that resume a copy of the stopped run."""
        folder = shutil.copytree(written, tmp_path / name)
        paths = dict.fromkeys(["checkpoint", "resume"], folder / "run.ckpt")
        return api, folder / state, SETTINGS | paths, NUM_ROUNDS

    with start_release(commit, tmp_path / "release") as old:
        settings = SETTINGS | {"checkpoint": written / "run.ckpt"}
        old.call(train, api, written / "state", settings, NUM_ROUNDS - 2)
        expected = old.call(train, *copy_run("old"))
        assert not old.take_warnings()
        without_state = old.call(train, *copy_run("without state", "empty"))
    if shard_bytes:
        # The files of the reference model have a hyphen in their names.
        residuals = [path for path in written.rglob("*.full") if "-" not in path.name]
        assert len(residuals) == NUM_CLIENTS
        assert all(path.stat().st_size > 2 * shard_bytes for path in residuals)

    found = train(*copy_run("new"))
    assert distance(found, expected) < 0.5 * distance(without_state, expected)
    # Legacy clients have evaluated a model after the last checkpoint, so their
    # reference may be newer. Each refuses one request, which is then sent again.
    warnings = [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]
    assert len(warnings) <= (NUM_CLIENTS if api == "legacy" else 0)
    assert all(x.startswith("CompressionMod: reference missing") for x in warnings)
