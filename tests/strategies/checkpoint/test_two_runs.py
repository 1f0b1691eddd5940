"""Of two runs with one checkpoint, the one that has started later keeps it."""

import gc
import time

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import ProtocolError
from fl_lowrank.runtime.files import name_temporary_file
from fl_lowrank.runtime.simulated_state import locate_folder, remove_with
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.checkpoint.files import CheckpointFile, read_checkpoint
from tests.support.federations import Federation, draw
from tests.support.fleet import Fleet, create_messages
from tests.support.small_runs import record_of

RUN_ID = bytes(range(16))


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def start(path, name):
    """Return the file of a run that has saved once."""
    file = CheckpointFile("Compressed", path)
    assert file.write(RUN_ID, {"name": name})
    return file


def read_name(path):
    return read_checkpoint("Compressed", path, "name")["name"]


def test_the_earlier_run_ends_and_touches_no_file(tmp_path):
    path, left = tmp_path / "run.ckpt", {}
    settings = {"feedback": "ef21", "memory": "per-node", "checkpoint": path}

    def create():
        return Compressed(FedAvg(fraction_evaluate=0.0), **settings)

    def submit_again(round_, _):
        if round_ == 2:
            create().start(Federation().grid, model, 4, resume=path)
            left.update(read_files(tmp_path))

    strategy = create()
    grid, model = Federation().grid, record_of(w=draw(0))
    with pytest.raises(ProtocolError, match="a run that started later has written"):
        strategy.start(grid, model, 5, evaluate_fn=submit_again)
    with pytest.raises(ProtocolError, match="started later"):
        strategy.evict("partition-0")
    assert read_files(tmp_path) == left
    assert read_checkpoint("", path, "book")["progress"]["round"] == 4


@pytest.mark.ci
def test_a_loop_that_waits_for_replies_ends_too(tmp_path):
    settings = {"feedback": "ef21", "checkpoint": tmp_path / "run.ckpt"}
    nodes = Fleet(2)
    first = CompressedGrid(nodes, **settings)
    first.send_and_receive(create_messages(nodes.node_ids, 1))
    ids = first.push_messages(create_messages(nodes.node_ids, 2))
    second = CompressedGrid(Fleet(2), resume=settings["checkpoint"], **settings)
    second.send_and_receive(create_messages(second.get_node_ids(), 2))
    left = read_files(tmp_path)
    with pytest.raises(ProtocolError, match="started later"):
        first.pull_messages(ids)
    with pytest.raises(ProtocolError, match="started later"):
        first.save()
    assert read_files(tmp_path) == left


def test_a_wrong_clock_favors_no_earlier_run(tmp_path, monkeypatch):
    path = tmp_path / "run.ckpt"
    first = start(path, "first")
    monkeypatch.setattr(time, "time_ns", lambda: 1)
    second = start(path, "second")
    assert second.write(RUN_ID, {"name": "second"})
    with pytest.raises(ProtocolError, match="started later"):
        first.write(RUN_ID, {"name": "first"})
    assert read_name(path) == "second"


def test_a_first_save_succeeds_and_the_later_run_goes_on(tmp_path):
    path = tmp_path / "run.ckpt"
    start(path, "old")
    slow = CheckpointFile("Compressed", path)
    later = start(path, "later")
    assert slow.write(RUN_ID, {"name": "slow"})
    assert later.write(RUN_ID, {"name": "later"})
    with pytest.raises(ProtocolError, match="started later"):
        slow.check_owner()


@pytest.mark.parametrize("size", [None, 0, 100])
def test_a_missing_or_damaged_file_is_rewritten(size, tmp_path):
    path = tmp_path / "run.ckpt"
    first = start(path, "first")
    start(path, "second" * 30)
    if size is None:
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[:size])
    assert first.write(RUN_ID, {"name": "first"})
    assert read_name(path) == "first"


def test_the_earlier_run_leaves_the_first_save_of_its_successor_alone(tmp_path):
    path = tmp_path / "run.ckpt"
    first = start(path, "first")
    (unfinished := name_temporary_file(path)).touch()
    first.write(RUN_ID, {"name": "first"})
    assert unfinished.exists()


def test_the_earlier_run_leaves_the_state_of_simulated_clients(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    path, folder = tmp_path / "run.ckpt", locate_folder(RUN_ID)
    folder.mkdir(parents=True)
    grid = Federation().grid
    remove_with(RUN_ID, grid)
    first = start(path, "first")
    start(path, "second")
    with pytest.raises(ProtocolError, match="started later"):
        first.check_owner()
    del grid
    gc.collect()
    assert folder.exists()
    folder.rmdir()
