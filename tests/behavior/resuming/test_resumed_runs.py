"""Checkpoints of `Compressed`: a resumed run equals an uninterrupted one."""

import random
import sys
import zlib
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideAdaptiveClipping,
    FedAdagrad,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedYogi,
    Result,
    Strategy,
)

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import ProtocolError, SettingError, WireError
from fl_lowrank.flower.serialization import is_serializable, pack, unpack
from fl_lowrank.runtime import files
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.inner.state import InnerState
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    LR,
    NUM_NODES,
    Arrays,
    Killed,
    app_of,
    initial_arrays,
    killing,
    logged,
    quadratic_app,
    record_of,
    train,
)

INNERS = {
    "fedavg": lambda: FedAvg(fraction_train=0.5),
    "fedavgm": lambda: FedAvgM(server_learning_rate=0.9, server_momentum=0.8),
    "fedadam": lambda: FedAdam(eta=0.3),
    "fedyogi": lambda: FedYogi(eta=0.3),
    "fedadagrad": lambda: FedAdagrad(eta=0.3),
}
UPLINK = "*: topk(fraction=0.2)"


def interrupted(make: Any, path: Path, *, at: int, num_rounds: int) -> Result:
    """Kill the server after round ``at``, and resume with a new strategy object."""
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    with pytest.raises(Killed):
        train(make(path), grid=grid, num_rounds=num_rounds, evaluate_fn=killing(at))
    random.seed(99)  # as in a new process
    return make(path).start(
        grid,
        initial_arrays(),
        num_rounds=num_rounds,
        train_config=ConfigRecord({"lr": LR}),
        evaluate_fn=killing(-1),
        resume=path,
    )


@pytest.mark.parametrize(
    ("name", "feedback"),
    list(zip(INNERS, cycle(["ef21", "ef", "plain"]), strict=False)),
)
def test_a_resumed_run_equals_an_uninterrupted_one(
    name: str, feedback: str, tmp_path: Path
) -> None:
    def make(path: Path | None) -> Compressed:
        return Compressed(INNERS[name](), UPLINK, feedback, checkpoint=path, seed=0)

    uninterrupted = train(make(None), num_rounds=7, evaluate_fn=killing(-1))
    resumed = interrupted(make, tmp_path / "c", at=3, num_rounds=7)
    for array, expected in zip(
        resumed.arrays.values(), uninterrupted.arrays.values(), strict=True
    ):
        assert np.array_equal(array.numpy(), expected.numpy())
    metrics = resumed.train_metrics_clientapp
    assert list(metrics) == list(range(1, 8))
    for number, expected in uninterrupted.train_metrics_clientapp.items():
        timed = {"encode_seconds", "decode_seconds"}
        for key in expected.keys() - timed:
            assert metrics[number][key] == expected[key], (number, key)
    evaluated = resumed.evaluate_metrics_serverapp
    # The server was killed before it evaluated round 3, and does so after resuming.
    assert evaluated == uninterrupted.evaluate_metrics_serverapp
    by_clients = resumed.evaluate_metrics_clientapp
    assert by_clients == uninterrupted.evaluate_metrics_clientapp


def test_a_model_whose_shapes_and_dtypes_have_changed_resumes(tmp_path: Path) -> None:
    """One array grows, like serialized trees; the other turns from int to float."""

    def step(arrays: Arrays, partition: int) -> Arrays:
        return {
            "trees": np.append(arrays["trees"], np.uint8(7)),
            "w": arrays["w"] + 0.5,
        }

    class Collecting(FedAvg):
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            return next(iter(replies)).content["arrays"], None

    path, grid = tmp_path / "c", LoopbackGrid(app_of(step), 2)
    first = record_of(trees=np.zeros(0, np.uint8), w=np.array([0, 0]))
    for num_rounds, resume in ((2, None), (3, path)):
        strategy = Compressed(
            Collecting(fraction_evaluate=0.0), checkpoint=path, seed=0
        )
        result = strategy.start(grid, first, num_rounds=num_rounds, resume=resume)
    assert result.arrays["trees"].numpy().tolist() == [7, 7, 7]
    assert result.arrays["w"].numpy().tolist() == [1.5, 1.5]


SCHEDULE = "*: topk(fraction=cosine(1.0, 0.1, rounds=6))"
DOWN = "*: ecsq(nmse=exponential(0.01, 0.3, rounds=6))"


@pytest.mark.parametrize("downlink", [None, DOWN])
@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_schedules_resume_at_the_saved_round(
    feedback: str, downlink: str | None, tmp_path: Path
) -> None:
    strategies: list[Compressed] = []

    def make(path: Path | None) -> Compressed:
        made = Compressed(
            FedAvg(), SCHEDULE, feedback, downlink=downlink, checkpoint=path, seed=0
        )
        strategies.append(made)
        return made

    uninterrupted = train(make(None), num_rounds=7, evaluate_fn=killing(-1))
    resumed = interrupted(make, tmp_path / "c", at=3, num_rounds=7)
    found, expected = resumed.arrays["w"].numpy(), uninterrupted.arrays["w"].numpy()
    assert np.array_equal(found, expected)
    sizes = [[r["bytes_up"] for r in s.ledger.rounds()] for s in strategies]
    assert sizes[2] == sizes[0]
    assert len(set(sizes[0])) >= 5  # they follow the schedule


@pytest.mark.parametrize("memory", ["sum", "per-node"])
def test_an_eviction_is_checkpointed_immediately(memory: str, tmp_path: Path) -> None:
    """The client stays evicted if the server dies right after the eviction."""
    path = tmp_path / "c"

    def make() -> Compressed:
        return Compressed(
            FedAvg(), UPLINK, "ef21", checkpoint=path, memory=memory, seed=0
        )

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        if server_round == 2:
            strategy.evict("partition-1")
            raise Killed

    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    strategy = make()
    with pytest.raises(Killed):
        train(strategy, grid=grid, num_rounds=4, evaluate_fn=evaluate)
    assert "partition-1" not in members_in(path)
    assert len(members_in(path)) == (0 if memory == "sum" else NUM_NODES - 1)
    make().start(grid, initial_arrays(), num_rounds=4, resume=path)
    assert len(members_in(path)) == NUM_NODES


@pytest.mark.parametrize("memory", ["sum", "per-node"])
def test_a_run_resumes_without_a_clients_state(memory: str, tmp_path: Path) -> None:
    path = tmp_path / "c"

    def make() -> Compressed:
        return Compressed(
            FedAvg(), UPLINK, "ef21", checkpoint=path, memory=memory, seed=0
        )

    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    train(make(), grid=grid, num_rounds=3)
    grid.offline.add(grid.node_ids[1])
    make().start(
        grid, initial_arrays(), num_rounds=4, resume=path, evict=["partition-1"]
    )
    assert members_in(path) == {f"partition-{i}" for i in (0, 2, 3)}


def members_in(path: Path) -> set[str]:
    members = unpack(path.read_bytes())["book"]["members"]
    return {client for client, (applied, *_) in members.items() if applied}


def test_attributes_modified_in_place_are_restored() -> None:
    class Noting(FedAvg):
        def __init__(self) -> None:
            super().__init__()
            self.norms: list[float] = []
            self.best: dict[str, float] = {"loss": 1.0}

    used, fresh = Noting(), Noting()
    state = InnerState(used)
    assert state.state_dict() == [["Noting", {}]]
    used.norms.append(0.5)
    used.best["loss"] = 0.25
    used.newest = None
    InnerState(fresh).load_state_dict(unpack(b"".join(pack(state.state_dict()))))
    assert (fresh.norms, fresh.best, fresh.newest) == ([0.5], {"loss": 0.25}, None)


def test_resuming_a_finished_run_returns_the_same_result(tmp_path: Path) -> None:
    path = tmp_path / "c"
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    first = train(Compressed(FedAvg(), UPLINK, checkpoint=path, seed=0), grid=grid)
    num_events = len(grid.events)
    with logged() as lines:
        again = Compressed(FedAvg(), UPLINK, seed=0).start(
            grid, initial_arrays(), num_rounds=2, resume=path
        )
    assert any("the checkpoint is from round 2, and num_rounds=2" in x for x in lines)
    assert len(grid.events) == num_events
    assert np.array_equal(again.arrays["w"].numpy(), first.arrays["w"].numpy())
    assert again.train_metrics_clientapp == first.train_metrics_clientapp
    assert again.evaluate_metrics_clientapp == first.evaluate_metrics_clientapp


def test_adaptive_clipping_norm_is_resumed(tmp_path: Path) -> None:
    def make() -> Strategy:
        return DifferentialPrivacyClientSideAdaptiveClipping(
            FedAvg(), noise_multiplier=0.0, num_sampled_clients=NUM_NODES
        )

    used = make()
    state = InnerState(used)
    used.clipping_norm *= 0.7
    used.strategy.current_arrays = {"w": np.ones(3)}
    plain = unpack(b"".join(pack(state.state_dict())))
    fresh = make()
    InnerState(fresh).load_state_dict(plain)
    assert fresh.clipping_norm == used.clipping_norm
    assert np.array_equal(fresh.strategy.current_arrays["w"], np.ones(3))
    with pytest.raises(
        SettingError, match="AdaptiveClipping around FedAvg, found FedA"
    ):
        InnerState(FedAvg()).load_state_dict(plain)


def test_resuming_keeps_the_hyperparameters_of_the_new_strategy(tmp_path: Path) -> None:
    path = tmp_path / "c"
    train(Compressed(FedAdam(eta=0.3), UPLINK, checkpoint=path, seed=0))
    inner = FedAdam(eta=0.01)
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    Compressed(inner, UPLINK, seed=0).start(
        grid, initial_arrays(), num_rounds=3, resume=path
    )
    assert inner.eta == 0.01
    assert inner.m_t is not None


def test_a_mismatched_checkpoint_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "c"
    train(Compressed(FedAvg(), UPLINK, checkpoint=path, seed=0))
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)

    def resume(arrays: ArrayRecord, **settings: Any) -> None:
        defaults = {"inner": FedAvg(), "uplink": UPLINK}
        strategy = Compressed(seed=0, **(defaults | settings))
        strategy.start(grid, arrays, num_rounds=3, resume=path)

    with pytest.raises(SettingError, match=r'feedback="ef\(ahead=0.5\)", found "ef21"'):
        resume(initial_arrays(), feedback="ef21")
    with pytest.raises(SettingError, match="other names, shapes or dtypes"):
        resume(ArrayRecord({"w": Array(np.zeros(3, np.float32))}))
    path.write_bytes(path.read_bytes()[:-9])
    with pytest.raises(ProtocolError, match="corrupted"):
        resume(initial_arrays())
    path.unlink()
    with pytest.raises(ProtocolError, match="there is no checkpoint"):
        resume(initial_arrays())
    assert not grid.events


def test_an_unserializable_privacy_accountant_is_rejected(tmp_path: Path) -> None:
    inner = FedAvg()
    inner.accountant = object()
    with pytest.raises(SettingError, match="accountant of FedAvg cannot be saved"):
        train(Compressed(inner, UPLINK, checkpoint=tmp_path / "c", seed=0))


# --- serialization and files ----------------------------------------------------------

VALUE = {
    "none": None,
    "numbers": [1, -(2**63), 2**64 - 1, 0.1, float("inf"), True],
    "text": "ä",
    "nested": {"a": [np.arange(6, dtype=np.int16).reshape(2, 3), {"b": []}]},
    "scalar": np.float32(0.5),
    "half": np.ones((0, 3), np.float16),
    "tensor": torch.arange(4.0, dtype=torch.float64),
    "model": initial_arrays(buffers=True),
    "metrics": MetricRecord({"loss": 0.25, "list": [1, 2], "n": 7}),
}


def test_serializable_values_round_trip() -> None:
    assert is_serializable(VALUE)
    found = unpack(b"".join(pack(VALUE)))
    assert list(found) == list(VALUE)
    for name in ("none", "numbers", "text", "scalar", "metrics"):
        assert found[name] == VALUE[name]
    array = found["nested"]["a"][0]
    assert array.dtype == np.int16
    assert array.tolist() == [[0, 1, 2], [3, 4, 5]]
    assert array.flags.writeable
    assert found["half"].shape == (0, 3)
    assert torch.equal(found["tensor"], VALUE["tensor"])
    for key, array in VALUE["model"].items():
        assert found["model"][key].data == array.data


def test_unserializable_values_are_not_written() -> None:
    for value in (object(), print, {(): 2}, [b"x"], np.array([object()]), {"a": {2}}):
        assert not is_serializable(value)


def test_a_corrupted_checkpoint_is_detected() -> None:
    data = b"".join(pack(VALUE))
    for end in range(0, len(data), 7):
        with pytest.raises(WireError):
            unpack(data[:end])
    for position in range(0, len(data), 11):
        corrupted = bytearray(data)
        corrupted[position] ^= 4
        with pytest.raises(WireError):
            unpack(bytes(corrupted))
    newer = b"FC\x09" + data[3:-4]
    with pytest.raises(WireError, match="version 1, found 9"):
        unpack(newer + zlib.crc32(newer).to_bytes(4, "little"))


def test_a_failed_write_leaves_the_old_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "c"
    files.write_atomically(path, [b"old"])

    def fail(*_: object) -> None:
        raise OSError("disk full")

    monkeypatch.setattr(files.os, "fsync", fail)
    with pytest.raises(OSError, match="disk full"):
        files.write_atomically(path, [b"new"])
    monkeypatch.undo()
    assert path.read_bytes() == b"old"
    assert [p.name for p in tmp_path.iterdir()] == ["c"]
    files.write_atomically(path, [b"n", b"ew"])
    assert path.read_bytes() == b"new"
    assert sys.platform == "win32" or path.stat().st_mode & 0o777 == 0o600


def test_an_app_without_evaluation_resumes(tmp_path: Path) -> None:
    """A resumed run starts with the evaluation that is missing from its checkpoint."""
    path, app = tmp_path / "c", ClientApp(mods=[CompressionMod()])
    quadratic = quadratic_app([])
    app.train()(lambda message, context: quadratic(message, context))
    for resume in (None, path):
        strategy = Compressed(FedAvg(), checkpoint=path, seed=0)
        options = {"evaluate_fn": killing(2)} if resume is None else {"resume": resume}
        try:
            result = train(strategy, app, num_rounds=3, **options)
        except Killed:
            assert resume is None
    assert len(result.train_metrics_clientapp) == 3
