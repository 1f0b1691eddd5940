"""Of two runs with one checkpoint, the later one keeps it, and no work is lost."""

import gc
import time
from contextlib import nullcontext

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import ProtocolError
from fl_lowrank.runtime.files import name_temporary_file
from fl_lowrank.runtime.simulated_state import locate_folder, remove_with
from fl_lowrank.strategies import Compressed, CompressedGrid, Consensus
from fl_lowrank.strategies.checkpoint.files import CheckpointFile, read_checkpoint
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import decentralised_runs
from tests.support.federations import Federation, draw
from tests.support.fleet import Fleet, create_messages
from tests.support.small_runs import Killed, record_of

RUN_ID = bytes(range(16))


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def start(path, name, resume=None):
    """Return the file of a run that has saved once."""
    stored = resume and read_checkpoint("Compressed", resume, "name")
    file = CheckpointFile("Compressed", path, stored)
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
    with pytest.raises(ProtocolError, match="a run that started later has resumed"):
        strategy.start(grid, model, 5, evaluate_fn=submit_again)
    with pytest.raises(ProtocolError, match="started later"):
        strategy.evict("partition-0")
    assert read_files(tmp_path) == left
    assert read_checkpoint("", path, "book")["progress"]["round"] == 4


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


@pytest.mark.parametrize("over_grid", [False, True])
def test_a_mistaken_start_leaves_the_earlier_run_its_work(over_grid, tmp_path):
    path, left = tmp_path / "run.ckpt", {}

    def start_by_mistake(model, round_, client):
        if (round_, client) == (3, 0):
            Federation().run(2, checkpoint=path)
            left.update(read_files(tmp_path))
        return model

    run = Federation(edit=start_by_mistake)
    run.run(4, over_grid=over_grid, checkpoint=path)
    (own,) = tmp_path.glob("run-*.ckpt")
    assert sum(str(own) in line for line in run.warnings) == 1
    assert left.items() <= read_files(tmp_path).items()

    assert any(own.with_name(f"{own.name}.references").iterdir())
    run.warnings.clear()
    run.run(2 if over_grid else 5, over_grid=over_grid, resume=own)
    assert not any("references" in line for line in run.warnings)
    assert [row["round"] for row in run.ledger.rounds()] == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("resumes", [False, True])
def test_a_decentralized_run_ends_only_if_it_is_resumed(resumes, tmp_path):
    path = tmp_path / "run.ckpt"

    def train(**options):
        strategy = Consensus(
            decentralised_runs.MIXING, checkpoint=path, evaluate_every=1
        )
        grid = LoopbackGrid(decentralised_runs.App().app, decentralised_runs.NUM_NODES)
        strategy.start(grid, decentralised_runs.initial(), 3, **options)

    def start_again(round_, _):
        if round_ == 2:
            with pytest.raises(Killed):
                train(resume=path if resumes else None, evaluate_fn=kill)

    def kill(*_):
        raise Killed

    with pytest.raises(ProtocolError) if resumes else nullcontext():
        train(evaluate_fn=start_again)
    beside = [read_checkpoint("", x, "room") for x in tmp_path.glob("run-*.ckpt")]
    assert [x["progress"]["round"] for x in beside] == ([] if resumes else [3])


def test_a_run_ends_if_its_successor_has_been_resumed_in_turn(tmp_path):
    path = tmp_path / "run.ckpt"
    first = start(path, "first")
    start(path, "second", path)
    start(path, "third", path)
    with pytest.raises(ProtocolError, match="has resumed this one"):
        first.check_owner()


def test_two_resumes_of_one_copy_do_not_end_each_other(tmp_path):
    path, copy = tmp_path / "run.ckpt", tmp_path / "copy.ckpt"
    start(copy, "old")
    first, second = start(path, "first", copy), start(path, "second", copy)
    assert first.write(RUN_ID, {"name": "first"})
    assert [read_name(file.path) for file in (first, second)] == ["first", "second"]


def test_a_wrong_clock_favors_no_earlier_run(tmp_path, monkeypatch):
    path = tmp_path / "run.ckpt"
    first = start(path, "first")
    monkeypatch.setattr(time, "time_ns", lambda: 1)
    second = start(path, "second", path)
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
    assert slow.write(RUN_ID, {"name": "slow"})
    assert [read_name(file.path) for file in (slow, later)] == ["slow", "later"]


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
    start(path, "second", path)
    with pytest.raises(ProtocolError, match="started later"):
        first.check_owner()
    del grid
    gc.collect()
    assert folder.exists()
    folder.rmdir()
