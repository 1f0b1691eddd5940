"""Each run has a process of its own, on the GPU of a free slot."""

import multiprocessing
import os

import pytest

from simulations.common.devices import VISIBLE_GPUS
from simulations.runner import executor
from tests.support.platforms import posix_only


class Queue:
    """Runs that are their own folders, and need no preparation."""

    def __init__(self, folders):
        self.runs = {folder: folder for folder in folders}

    def __iter__(self):
        for folder in self.runs:
            folder.mkdir()
            yield folder

    def finish(self, folder):
        pass


@posix_only("a forked process saves seconds of imports")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_later_runs_get_the_gpus_of_finished_ones(tmp_path, monkeypatch):
    forking = multiprocessing.get_context("fork")
    monkeypatch.setattr(executor, "process_context", lambda: forking)
    monkeypatch.setenv(VISIBLE_GPUS, "2,3,5")
    folders, exit_codes = [tmp_path / str(number) for number in range(4)], []
    executor.execute_runs(
        Queue(folders),
        lambda folder: (folder / "gpu").write_text(os.environ[VISIBLE_GPUS]),
        ["3", "5"],
        preload=(),
        on_exit=lambda _, code: exit_codes.append(code),
    )
    assert exit_codes == [0] * 4
    gpus = [(folder / "gpu").read_text() for folder in folders]
    assert gpus[:2] == ["3", "5"]
    assert set(gpus[2:]) <= {"3", "5"}
