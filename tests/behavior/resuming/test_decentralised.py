"""Decentralized runs resume from a checkpoint, with the nodes' own models."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, MetricRecord
from flwr.serverapp.strategy import FedAvg, Result

from fl_lowrank.clients import ConsensusMod, FileHome
from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.flower.serialization import unpack
from fl_lowrank.research import topology
from fl_lowrank.research.mixing.weights import max_degree
from fl_lowrank.strategies import AsynchronousGossip, Compressed, Consensus, Gossip
from fl_lowrank.strategies.decentralised.base import Decentralised
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.decentralised_runs import (
    COMPRESSED,
    CYCLE,
    MIXING,
    NUM_NODES,
    App,
    initial,
    models,
    sum_of_models,
    train,
)
from tests.support.small_runs import Killed, killing

MAKERS: dict[str, Any] = {
    "consensus": lambda **options: Consensus(MIXING, 2, **options),
    "unequal": lambda **options: Consensus(
        MIXING, (1, 1, 2, 2), train_periods=(1, 1, 2, 2), **options
    ),
    "compressed": lambda **options: Consensus(MIXING, **COMPRESSED, **options),
    "gossip": lambda **options: Gossip(CYCLE, 2, **options),
    "asynchronous": lambda **options: AsynchronousGossip(CYCLE, **options),
}


def interrupted(
    first: Decentralised, second: Decentralised, app: App, path: Path, at: int
) -> Result:
    """Kill the server as it evaluates round ``at``, and resume with ``second``."""
    grid = LoopbackGrid(app.app, NUM_NODES)
    with pytest.raises(Killed):
        first.start(grid, initial(), 12, evaluate_fn=killing(at))
    return second.start(grid, initial(), 12, resume=path)


@pytest.mark.parametrize("name", MAKERS)
def test_a_resumed_run_equals_an_uninterrupted_one(name: str, tmp_path: Path) -> None:
    path = tmp_path / "c"
    settings = {"checkpoint": path, "evaluate_every": 3}
    uninterrupted, app = MAKERS[name](evaluate_every=3), App()
    expected_result, _ = train(uninterrupted, app, 12)
    second, again = MAKERS[name](**settings), App()
    found = interrupted(MAKERS[name](**settings), second, again, path, at=6)
    assert again.taken == app.taken
    assert np.array_equal(models(second), models(uninterrupted))
    for key in ("train_metrics_clientapp", "evaluate_metrics_clientapp"):
        assert getattr(found, key) == getattr(expected_result, key)
    assert second.ledger.entries[-1] == uninterrupted.ledger.entries[-1]


@pytest.mark.parametrize("name", MAKERS)
def test_an_older_checkpoint_rolls_the_nodes_back(name: str, tmp_path: Path) -> None:
    """Nodes that are ahead of the checkpoint restart from their public copies."""
    path, kept = tmp_path / "c", tmp_path / "older"
    settings = {"checkpoint": path, "evaluate_every": 4}
    app = App()
    grid = LoopbackGrid(app.app, NUM_NODES)

    def keep(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        if server_round == 4:
            kept.write_bytes(path.read_bytes())
        return None

    MAKERS[name](**settings).start(grid, initial(), 16, evaluate_fn=keep)
    relay = unpack(kept.read_bytes())["room"]
    expected = relay["public"].double().sum(dim=0).numpy()
    expected += sum(flow.numpy() for *_, flow in relay["boxes"] if flow is not None)
    app.moved[:] = 0.0
    strategy = MAKERS[name](**settings)
    strategy.start(grid, initial(), 16, resume=kept)
    assert np.linalg.norm(app.moved) > 0.1
    found = sum_of_models(strategy, grid)
    np.testing.assert_allclose(found, expected + app.moved, rtol=1e-6)


def test_resuming_a_finished_run_returns_the_same_result(tmp_path: Path) -> None:
    path = tmp_path / "c"
    app = App()
    grid = LoopbackGrid(app.app, NUM_NODES)
    first = Consensus(MIXING, checkpoint=path).start(grid, initial(), 3)
    taken = len(app.taken)
    again = Consensus(MIXING).start(grid, initial(), 3, resume=path)
    assert np.array_equal(again.arrays["w"].numpy(), first.arrays["w"].numpy())
    assert again.evaluate_metrics_clientapp == first.evaluate_metrics_clientapp
    assert len(app.taken) == taken
    longer = Consensus(MIXING).start(grid, initial(), 5, resume=path)
    assert list(longer.train_metrics_clientapp) == [1, 2, 3, 4, 5]


def test_nodes_that_restart_with_the_server_keep_their_models(tmp_path: Path) -> None:
    """Flower gives them new IDs and empty contexts, so the state comes from files."""
    path = tmp_path / "c"
    uninterrupted, app = Consensus(MIXING), App()
    train(uninterrupted, app, 6)
    for number in (3, 6):
        again = App(mods=[ConsensusMod(memory=FileHome(tmp_path / "memories"))])
        strategy = Consensus(MIXING, checkpoint=path)
        grid = LoopbackGrid(again.app, NUM_NODES)
        resume = path if number == 6 else None
        strategy.start(grid, initial(), number, resume=resume)
    assert np.array_equal(models(strategy), models(uninterrupted))


def test_a_resumed_simulation_restarts_from_the_public_copies(tmp_path: Path) -> None:
    """A new simulation has empty contexts, so the nodes have lost their models."""
    path, app = tmp_path / "c", App()
    train(Consensus(MIXING, 5, checkpoint=path), app, 11)
    result, _ = train(Consensus(MIXING, 5), app, 30, resume=path)
    for node in range(NUM_NODES):
        assert [k for i, k in app.taken if i == node] == list(range(30))
    mixed = result.train_metrics_clientapp.values()
    assert [m["num_mixed"] for m in mixed] == [4] * 6 + [0]  # the last steps


def test_a_run_resumes_while_a_node_is_offline(tmp_path: Path) -> None:
    path, app = tmp_path / "c", App()
    train(Consensus(MIXING, checkpoint=path), app, 3)
    fewer = LoopbackGrid(app.app, NUM_NODES - 1)
    strategy = Consensus(MIXING, node_timeout=0.5)
    result, _ = train(strategy, app, 6, fewer, resume=path)
    assert list(result.train_metrics_clientapp) == [1, 2, 3, 4, 5, 6]
    assert result.train_metrics_clientapp[6]["num_mixed"] == 2


def test_an_interrupted_round_is_repeated(tmp_path: Path) -> None:
    path, app = tmp_path / "c", App()

    class Dying(LoopbackGrid):
        alive = True

        def send_and_receive(self, messages: Any, **options: Any) -> Any:
            replies = super().send_and_receive(messages, **options)
            if self.alive and len(app.taken) == 4 * NUM_NODES:
                self.alive = False
                raise Killed
            return replies

    grid = Dying(app.app, NUM_NODES)
    with pytest.raises(Killed):
        train(Consensus(MIXING, checkpoint=path), app, 9, grid)
    strategy = Consensus(MIXING)
    train(strategy, app, 9, grid, resume=path)
    steps_taken = [k for i, k in app.taken if i == 0]
    assert steps_taken == [0, 1, 2, 3, 3, 4, 5, 6, 7, 8]
    expected = NUM_NODES * np.ones(app.moved.shape) + app.moved
    np.testing.assert_allclose(sum_of_models(strategy, grid), expected, rtol=1e-6)


def test_mismatched_checkpoints_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "c"
    train(Consensus(MIXING, checkpoint=path), App(), 2)
    grid = LoopbackGrid(App().app, NUM_NODES)
    other = max_degree(topology.complete(NUM_NODES))
    for strategy in (
        Consensus(other),
        Consensus(MIXING, **COMPRESSED),
        Consensus(MIXING, exact=["count"]),
    ):
        with pytest.raises(SettingError, match=r"Consensus: .* another graph, another"):
            strategy.start(grid, initial(), 3, resume=path)
    wrong = ArrayRecord({"w": Array(np.zeros(3, np.float32))})
    with pytest.raises(SettingError, match="other names, shapes or dtypes"):
        Consensus(MIXING).start(grid, wrong, 3, resume=path)
    with pytest.raises(SettingError, match=r"Compressed: .* of another kind"):
        Compressed(FedAvg(), seed=0).start(grid, initial(), 3, resume=path)
    with pytest.raises(SettingError, match=r"Gossip: .* written by Consensus"):
        Gossip(CYCLE).start(grid, initial(), 3, resume=path)
    with pytest.raises(ProtocolError, match="Gossip: there is no checkpoint"):
        Gossip(CYCLE).start(grid, initial(), 3, resume=tmp_path / "none")
    assert not grid.events
