"""A killed command leaves a result folder that can be resumed."""

from pathlib import Path

import pytest

from tests.support import simulation_runs
from tests.support.result_folders import (
    ROOT,
    TASK,
    Commands,
    crash,
)

IN_USE = "another command is using"


@pytest.fixture
def commands(tmp_path, monkeypatch):
    return Commands(tmp_path / "project", monkeypatch)


def test_a_killed_command_leaves_no_writer_and_no_lock(commands):
    flags = f"{TASK} --name a --num-rounds 10000".split()
    started = simulation_runs.Started(Path.cwd(), *flags, environment=None)
    try:
        started.wait_for(ROOT / "rounds.jsonl")
        assert IN_USE in commands.resume(exit_code=1)
    finally:
        started.process.kill()
    assert not started.wait(60).processes_left()
    (ROOT / "run.ckpt").unlink(missing_ok=True)
    commands.before_run = crash
    assert "starts again" in commands.resume(exit_code=1)
