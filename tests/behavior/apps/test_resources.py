"""Strategies can be copied, and their runs leave no files behind."""

import copy
import gc
import os
import pickle
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, FedAvgM, FedMedian

from fl_lowrank.clients import CompressionMod, FileHome
from fl_lowrank.clients.storage import default
from fl_lowrank.clients.storage.simulation_folder import Scratch
from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE
from fl_lowrank.runtime.files import name_temporary_file
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.platforms import posix_only
from tests.support.small_runs import app_of

#: Compressors that are fast, and exact for the values of these tests.
HALF = {"uplink": "f16()", "downlink": "f16()"}


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Treat the model as large, and return an empty folder for temporary files."""
    folder = tmp_path / "temporary"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, "16")
    monkeypatch.delenv(default.VARIABLE, raising=False)
    monkeypatch.setattr(default, "LARGE_BYTES", 16)
    monkeypatch.setattr(default, "SCRATCH", Scratch())
    return folder


def make_model() -> ArrayRecord:
    return ArrayRecord([np.arange(n, dtype=np.float32) for n in (200, 300)])


def make_grid(mod: CompressionMod | None = None, num_nodes: int = 2) -> LoopbackGrid:
    """Return clients that add 1 to the model."""
    mods = [mod or CompressionMod()]
    app = app_of(lambda arrays, _: {n: x + 1 for n, x in arrays.items()}, mods)
    return LoopbackGrid(app, num_nodes, raise_errors=True)


def compress(inner: Callable[..., FedAvg] = FedAvg, **settings: object) -> Compressed:
    return Compressed(inner(fraction_evaluate=0.0), seed=0, **HALF, **settings)


def count_steps(arrays: ArrayRecord) -> float:
    return float(arrays["1"].numpy()[0])


def list_files(folder: Path) -> list[Path]:
    gc.collect()
    return [path for path in folder.rglob("*") if path.is_file()]


def pickle_and_load(value: object) -> object:
    return pickle.loads(pickle.dumps(value))


@pytest.mark.parametrize("shard_bytes", ["16", ""])
@pytest.mark.parametrize(
    "make",
    [
        lambda: compress(FedAvgM),
        lambda: compress(feedback="ef21"),
        lambda: compress(FedMedian, feedback="ef21", memory="per-node"),
        lambda: compress(partial(FedBuff, concurrency=2, buffer_size=2)),
    ],
    ids=["momentum", "sum", "per-node", "FedBuff"],
)
def test_copies_of_a_running_strategy_can_train(
    monkeypatch: pytest.MonkeyPatch, make: Callable[[], Compressed], shard_bytes: str
) -> None:
    monkeypatch.setenv(SHARD_BYTES_VARIABLE, shard_bytes)
    mod, strategy, copies = CompressionMod(), make(), []

    def save(number: int, arrays: ArrayRecord) -> None:
        if number == 2:
            copies.extend(f(strategy) for f in (copy.deepcopy, pickle_and_load))

    strategy.start(make_grid(mod), make_model(), 2, evaluate_fn=save)
    assert len(copies) == 2
    for other in copies:
        assert other.ledger.rounds()[0] == strategy.ledger.rounds()[0]
        result = other.start(make_grid(pickle_and_load(mod)), make_model(), 1)
        assert count_steps(result.arrays) == 1.0


def test_copies_of_a_trained_legacy_strategy_can_train() -> None:
    """With one client, the order in which Flower sums the results cannot vary."""
    strategy = Compressed(legacy.fedavg(num_clients=1), feedback="ef21", seed=0, **HALF)
    expected, _ = legacy.train(strategy, legacy.wrapped(count=1), 1)
    for other in copy.deepcopy(strategy), pickle_and_load(strategy):
        other.inner.initial_parameters = legacy.fedavg().initial_parameters
        model, _ = legacy.train(other, legacy.wrapped(count=1), 1)
        assert legacy.distance(model, expected) == 0.0


@posix_only("Windows does not list open files")
def test_open_files_do_not_grow_with_clients_or_kept_replies() -> None:
    kept, counts = [], []

    def keep(contents: list[RecordDict], _: str) -> MetricRecord:
        kept.extend(c["arrays"] for c in contents if c["arrays"]["0"])
        counts.append(len(os.listdir("/dev/fd")))
        return MetricRecord()

    gc.collect()
    before = len(os.listdir("/dev/fd"))
    inner = FedAvg(fraction_evaluate=0.0, train_metrics_aggr_fn=keep)
    Compressed(inner, seed=0, **HALF).start(make_grid(num_nodes=4), make_model(), 2)
    assert max(counts) <= before + 2  # the temporary file, and the clients' marker
    assert list(map(count_steps, kept)) == 4 * [1.0] + 4 * [2.0]
    kept.clear()
    gc.collect()
    assert len(os.listdir("/dev/fd")) <= before


def test_client_state_ends_with_a_run_that_cannot_be_resumed(temporary: Path) -> None:
    grid = make_grid()
    strategy = compress(feedback="ef21", memory="per-node")
    strategy.start(grid, make_model(), 1)
    assert list_files(temporary)  # the app may still send messages with the strategy
    del strategy
    assert not list_files(temporary)
    FedAvg(fraction_evaluate=0.0).start(CompressedGrid(grid, **HALF), make_model(), 1)
    assert not list_files(temporary)


def test_client_state_of_a_checkpoint_ends_with_the_grid(
    tmp_path: Path, temporary: Path, caplog: pytest.LogCaptureFixture
) -> None:
    grid, path = make_grid(), tmp_path / "checkpoint"
    compress(checkpoint=path).start(grid, make_model(), 1)
    assert list_files(temporary)
    strategy = compress(resume=path)
    assert count_steps(strategy.start(grid, make_model(), 2).arrays) == 2.0
    assert "lost" not in caplog.text
    del grid
    assert not list_files(temporary)


def test_next_run_removes_half_written_files(tmp_path: Path) -> None:
    path, folder = tmp_path / "checkpoint", tmp_path / "clients"
    vectors = tmp_path / "checkpoint.memories" / bytes(16).hex() / "vector"
    for target in path, vectors, folder / "models" / "model":
        target.parent.mkdir(parents=True, exist_ok=True)
        leftover = name_temporary_file(target)
        leftover.touch()
        if target == vectors:  # another server might be writing a recent one
            os.utime(leftover, (0, 0))
    settings = {"downlink": None, "memory": "per-node", "checkpoint": path}
    strategy = Compressed(
        FedAvg(fraction_evaluate=0.0), "f16()", "ef21", seed=0, **settings
    )
    strategy.start(make_grid(CompressionMod(memory=FileHome(folder))), make_model(), 1)
    assert not list(tmp_path.rglob("*.tmp"))
