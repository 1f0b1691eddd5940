"""Tests for the server's per-client state (``memory="per-node"``) and eviction."""

from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Context, Message
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.storage import default
from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.feedback_state.per_client import PerClientFeedbackState
from fl_lowrank.feedback_state.vector_files import VectorFiles
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    NUM_NODES,
    fedavg_by_hand,
    logged,
    partition_of,
    quadratic_app,
    run_state_of,
    train,
)

UPLINK = "*: topk(fraction=0.3)"


def per_node(folder: Path, feedback: str = "ef21", **settings: object) -> Compressed:
    uplink = UPLINK if feedback != "diana" else "*: randk(fraction=0.3)"
    return Compressed(
        FedAvg(),
        uplink,
        feedback,
        memory="per-node",
        memory_dir=folder,
        seed=0,
        **settings,
    )


def read_vector(strategy: Compressed, client: str) -> torch.Tensor:
    server_state = run_state_of(strategy).feedback_state
    assert isinstance(server_state, PerClientFeedbackState)
    return server_state.files.read(client, server_state.clients[client].applied)["w"]


def sum_of_files(strategy: Compressed) -> torch.Tensor:
    return sum(
        (
            read_vector(strategy, client).double()
            for client in run_state_of(strategy).feedback_state.clients
        ),
        torch.zeros(()),
    )


@pytest.mark.parametrize("feedback", ["ef21", "diana", "ef21sgdm(momentum=0.5)"])
def test_files_equal_client_state_bit_for_bit(feedback: str, tmp_path: Path) -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    strategy = per_node(tmp_path, feedback)
    train(strategy, grid=grid, num_rounds=6)
    for partition, node in enumerate(grid.node_ids):
        client_state = default.load_from_context(grid.contexts[node])
        assert client_state is not None
        found = read_vector(strategy, f"partition-{partition}")
        assert torch.equal(found, client_state.tensors["w"])
        assert bool(found.any())
    assert len(list(tmp_path.rglob("*-*"))) == NUM_NODES  # older files are removed
    drift = (
        run_state_of(strategy).feedback_state.total["w"] - sum_of_files(strategy)
    ).norm()
    assert drift <= 1e-14 * sum_of_files(strategy).norm()


def test_evicting_subtracts_one_client_exactly(tmp_path: Path) -> None:
    strategy = per_node(tmp_path)

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        if server_round == 3:
            strategy.evict("partition-2")
            found.append(run_state_of(strategy).feedback_state.total["w"].clone())
            expected.append(sum_of_files(strategy))

    found: list[torch.Tensor] = []
    expected: list[torch.Tensor] = []
    with logged() as lines:
        train(strategy, num_rounds=5, evaluate_fn=evaluate)
    assert any("removed partition-2 from the feedback state" in line for line in lines)
    assert (found[0] - expected[0]).norm() <= 1e-14 * expected[0].norm()
    server_state = run_state_of(strategy).feedback_state
    assert server_state.num_resets == 0
    assert set(server_state.clients) == {f"partition-{i}" for i in range(NUM_NODES)}
    # The client has restarted from zero, and both ends agree again.
    drift = (server_state.total["w"] - sum_of_files(strategy)).norm()
    assert drift <= 1e-14 * sum_of_files(strategy).norm()


def test_evicting_from_a_sum_resets_the_state() -> None:
    strategy = Compressed(FedAvg(), UPLINK, "ef21", seed=0)
    generations = []

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        generations.append(run_state_of(strategy).feedback_state.generation)
        if server_round == 2:
            strategy.evict("partition-0")
            with pytest.raises(SettingError, match="never seen; its clients are part"):
                strategy.evict("unknown")

    train(strategy, num_rounds=4, evaluate_fn=evaluate)
    assert generations[1] == generations[2] != generations[3] == generations[4]
    assert run_state_of(strategy).feedback_state.num_resets == 1


@pytest.mark.parametrize("last", [1, 2])
def test_evicted_ef_client_restarts_without_resending(last: int) -> None:
    """An applied update is not sent again, even if it was the client's first."""
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), "identity()", seed=0)

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        if server_round == last:
            strategy.evict("partition-2")

    found = train(strategy, num_rounds=4, evaluate_fn=evaluate).arrays["w"].numpy()
    expected = fedavg_by_hand(4, range(NUM_NODES))
    np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-6)


def failing_mod(*partitions: int, after: int) -> object:
    """Return a mod that makes the given partitions fail after round ``after``."""

    def mod(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        config = message.content.config_records.get("config", {})
        late = int(config.get("server-round", 0)) > after
        if late and partition_of(context) in partitions:
            raise RuntimeError("gone")
        return call_next(message, context)

    return mod


@pytest.mark.parametrize("memory", ["sum", "per-node"])
def test_inactive_clients_are_evicted(memory: str) -> None:
    app = quadratic_app([CompressionMod(), failing_mod(3, after=2)])
    strategy = Compressed(
        FedAvg(), UPLINK, "ef21", memory=memory, evict_after=2, seed=0
    )
    members = []

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        members.append("partition-3" in run_state_of(strategy).feedback_state.clients)

    train(strategy, app, num_rounds=7, evaluate_fn=evaluate)
    assert members == [False, True, True, True, True, False, False, False]
    assert run_state_of(strategy).feedback_state.num_resets == (memory == "sum")
    assert len(run_state_of(strategy).feedback_state.clients) == 3


@pytest.mark.parametrize("damage", ["cut", "gone"])
def test_corrupted_or_missing_files_reset_the_state(
    damage: str, tmp_path: Path
) -> None:
    strategy = per_node(tmp_path)

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        if server_round == 2:
            for path in tmp_path.rglob("*-*"):
                if damage == "cut":
                    path.write_bytes(path.read_bytes()[:-7])
                else:
                    path.unlink()

    with logged() as lines:
        train(strategy, num_rounds=6, evaluate_fn=evaluate)
    assert sum("copy of the state of partition" in line for line in lines) == 4
    assert run_state_of(strategy).feedback_state.num_resets == 1
    drift = (
        run_state_of(strategy).feedback_state.total["w"] - sum_of_files(strategy)
    ).norm()
    assert drift <= 1e-14 * sum_of_files(strategy).norm()


def test_any_client_key_maps_to_a_safe_file_name(tmp_path: Path) -> None:
    files = VectorFiles(tmp_path, b"f" * 16)
    keys = ["../../etc/passwd", "a/b", "ä" * 120, "", "partition-1", "partition-10"]
    for update_id, key in enumerate(keys):
        files.write(key, update_id, {"w": torch.full((2,), float(update_id))})
    assert len(list(files.folder.iterdir())) == len(keys)
    for update_id, key in enumerate(keys):
        assert files.read(key, update_id)["w"].tolist() == [update_id, update_id]
        assert not files.has(key, update_id + 1)
    files.keep_only({"a/b": 1})
    assert files.has("a/b", 1)
    with pytest.raises(ProtocolError, match="state of partition-1 is lost"):
        files.read("partition-1", 4)
    assert np.all([p.parent == files.folder for p in tmp_path.rglob("*-*")])


def test_invalid_memory_settings_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match="'sum' or 'per-node', found 'disk'"):
        Compressed(FedAvg(), UPLINK, "ef21", memory="disk")
    with pytest.raises(SettingError, match='requires memory="per-node"'):
        Compressed(FedAvg(), UPLINK, "ef21", memory_dir=tmp_path)


def test_error_feedback_needs_no_files(tmp_path: Path) -> None:
    strategy = Compressed(
        FedAvg(), UPLINK, "ef", memory="per-node", memory_dir=tmp_path, seed=0
    )
    train(strategy)
    assert not list(tmp_path.iterdir())
