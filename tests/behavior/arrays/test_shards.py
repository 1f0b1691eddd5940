"""Runs with a model of many shards, whose state is on disk."""

import errno
import multiprocessing
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import FedAdam, FedAvg, FedMedian, FedTrimmedAvg, Strategy

from fl_lowrank.clients import CompressionMod, FileHome
from fl_lowrank.clients.storage import file_slot
from fl_lowrank.flower.conversions import build_array
from fl_lowrank.model.lazy import LazyTensors
from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE
from fl_lowrank.rng import Rng
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.incoming import reconstruction
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import app_of

SHAPE, NUM_LAYERS = (96, 64), 4
NUM_CLIENTS = 3
UPLINK, DOWNLINK = "waterfill(ratio=0.05)", "waterfill(ratio=0.1, nmse=0.3)"
START = {f"w{i}": Rng(i).normal(*SHAPE) for i in range(NUM_LAYERS)}
TARGET = {
    name: x + Rng(9).child(name).normal(SHAPE[0], 4) @ Rng(8).normal(4, SHAPE[1]) / 20
    for name, x in START.items()
}


@pytest.fixture(autouse=True)
def _tiny_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, "16")


def make_grid(folder: Path, **settings: object) -> LoopbackGrid:
    """Return clients that each halve the distance to `TARGET`."""

    def step(arrays, _):
        return {name: (x + TARGET[name].numpy()) / 2 for name, x in arrays.items()}

    app = app_of(step, [CompressionMod(memory=FileHome(folder), **settings)])
    return LoopbackGrid(app, NUM_CLIENTS)


def compress(inner: Callable[..., Strategy] = FedAvg, **settings: object) -> Compressed:
    strategy = inner(fraction_evaluate=0.0)
    return Compressed(strategy, UPLINK, downlink=DOWNLINK, seed=0, **settings)


def remaining(arrays: ArrayRecord) -> float:
    """Return the squared distance to `TARGET`, relative to that at the start."""
    model = arrays.to_torch_state_dict()
    now, first = (
        sum(float((x[n] - TARGET[n]).square().sum()) for n in TARGET)
        for x in (model, START)
    )
    return now / first


@pytest.mark.parametrize(
    ("inner", "feedback"), [(FedAvg, "ef"), (FedAvg, "ef21"), (FedMedian, "ef")]
)
def test_many_shards_train_like_one(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    inner: type[Strategy],
    feedback: str,
) -> None:
    found = []
    for is_sharded in (True, False):
        strategy = compress(inner, feedback=feedback)
        result = strategy.start(make_grid(tmp_path), ArrayRecord(START), 3)
        store = strategy._current_run.state.downlink.server.store
        reference = store.read(store.references[store.last_id])
        assert isinstance(reference, LazyTensors) == is_sharded
        rounds = strategy.ledger.rounds()
        sent = sum(row["bytes_up"] + row["bytes_down"] for row in rounds)
        found.append((remaining(result.arrays), sent))
        monkeypatch.delenv(SHARD_BYTES_VARIABLE, raising=False)
    (distance, sent), (expected_distance, expected_sent) = found
    assert distance < 1.25 * expected_distance < 0.2
    assert sent == pytest.approx(expected_sent, rel=0.05)


@pytest.mark.parametrize("inner", [FedMedian, FedTrimmedAvg])
def test_coordinatewise_strategies_never_hold_all_replies(
    tmp_path: Path, inner
) -> None:
    """Plain Flower holds one model per reply; here, one array per reply suffices."""
    alive, counts = weakref.WeakValueDictionary(), []

    def record(*arguments: object) -> Array:
        alive[len(counts)] = array = build_array(*arguments)
        counts.append(len(alive))
        return array

    with patch.object(reconstruction, "build_array", record):
        compress(inner).start(make_grid(tmp_path), ArrayRecord(START), 1)
    assert len(counts) == NUM_CLIENTS * NUM_LAYERS
    assert max(counts) <= NUM_CLIENTS


def test_replies_that_a_strategy_keeps_unread_hold_only_their_arrays(
    tmp_path: Path,
) -> None:
    """They would otherwise keep a temporary file and an old global model each."""
    kept = []

    class Buffering(FedAvg):
        def aggregate_train(self, server_round, replies):
            kept.extend(replies)
            return None, None

    compress(Buffering).start(make_grid(tmp_path), ArrayRecord(START), 1)
    with patch.object(reconstruction, "build_array", None):
        distances = [remaining(reply.content["arrays"]) for reply in kept]
    assert distances == pytest.approx([0.25] * NUM_CLIENTS, abs=0.1)


@pytest.mark.skipif(sys.platform != "linux", reason="forks the test process")
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_worker_reads_a_reply_after_the_server_used_threads(
    tmp_path: Path,
) -> None:
    """The worker would wait forever for the threads of its parent."""
    context, found = multiprocessing.get_context("fork"), []

    class Forking(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, (ours, theirs) = replies[0].content["arrays"], context.Pipe()
            torch.ones(2**20).sum()  # starts the threads
            worker = context.Process(target=lambda: theirs.send(dict(arrays)))
            worker.start()
            found.append(ours.poll(30) and ours.recv() == dict(arrays))
            worker.kill()
            return None, None

    torch.set_num_threads(2)
    try:
        model = ArrayRecord({name: Array(np.ones((400, 400), "f4")) for name in "vw"})
        app = app_of(lambda a, _: {n: 0.9 * x for n, x in a.items()})
        compress(Forking).start(LoopbackGrid(app, 2), model, 1)
    finally:
        torch.set_num_threads(1)
    assert found == [True]


def test_resumed_run_equals_an_uninterrupted_one(tmp_path: Path) -> None:
    whole = compress(FedAdam).start(make_grid(tmp_path), ArrayRecord(START), 4)
    grid, path = make_grid(tmp_path), tmp_path / "checkpoint"
    compress(FedAdam, checkpoint=path).start(grid, ArrayRecord(START), 2)
    resumed = compress(FedAdam).start(grid, ArrayRecord(START), 4, resume=path)
    for name, array in whole.arrays.items():
        assert np.array_equal(resumed.arrays[name].numpy(), array.numpy())


@pytest.mark.parametrize("part", ["residual", "reference"])
@pytest.mark.parametrize(
    "error", [RuntimeError("killed"), OSError(errno.ENOSPC, "No space left")], ids=str
)
def test_write_that_ends_between_shards_keeps_the_old_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, part: str, error: Exception
) -> None:
    write, intact = file_slot.write_atomically, list[bool]()
    armed = [False]

    def cut_short(buffers: object) -> Iterator[object]:
        for i, buffer in enumerate(buffers):
            if i == NUM_LAYERS:  # each tensor has two buffers
                armed[0] = False
                raise error
            yield buffer

    def failing_write(path: Path, buffers: object, **settings: object) -> None:
        if not armed[0] or ("-model-" in path.name) != (part == "reference"):
            return write(path, buffers, **settings)
        files = {p: p.read_bytes() for p in tmp_path.rglob("*.full")}
        try:
            return write(path, cut_short(buffers), **settings)
        finally:
            if not armed[0]:
                after = {p: p.read_bytes() for p in tmp_path.rglob("*.full")}
                intact.append(after == files)

    monkeypatch.setattr(file_slot, "write_atomically", failing_write)
    result = compress().start(
        make_grid(tmp_path),
        ArrayRecord(START),
        6,
        evaluate_fn=lambda round_, _: armed.__setitem__(0, round_ == 2),
    )
    assert intact == [True]
    assert remaining(result.arrays) < 0.01


def test_state_written_as_one_shard_is_read_by_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    grid, path = make_grid(tmp_path), tmp_path / "checkpoint"
    monkeypatch.delenv(SHARD_BYTES_VARIABLE)
    compress(checkpoint=path).start(grid, ArrayRecord(START), 2)
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, "16")
    strategy = compress()
    result = strategy.start(grid, ArrayRecord(START), 4, resume=path)
    assert remaining(result.arrays) < 0.02
    first, *later = (row["bytes_down"] for row in strategy.ledger.rounds())
    assert max(later) < first
    assert not [
        text for text in caplog.messages if "lost" in text or "residual" in text
    ]
