"""Runs resume after a change of the wire format."""

from pathlib import Path

import numpy as np
import pytest
from flwr.app import Message
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed, Consensus
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire import framing
from tests.support import decentralised_runs as federation
from tests.support.downlink_runs import DOWNLINK, inner
from tests.support.small_runs import (
    NUM_NODES,
    Killed,
    logged,
    quadratic_app,
    train,
)

UPLINK = "*: topk(fraction=0.5)"


@pytest.mark.parametrize(
    ("feedback", "memory", "lost", "usable"),
    [
        ("ef", "sum", 0, NUM_NODES),  # residuals are stored already updated
        ("ef(precision=bfloat16)", "sum", 0, NUM_NODES),
        # The server learns of the lost state from these replies, and cannot use them.
        ("ef21", "sum", NUM_NODES, 0),
        ("ef21", "per-node", NUM_NODES, NUM_NODES),
    ],
)
def test_a_run_resumes_with_pending_updates_in_an_older_format(
    feedback: str,
    memory: str,
    lost: int,
    usable: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """At the upgrade, the clients' last updates are not acknowledged yet."""
    path = tmp_path / "c"

    def make() -> Compressed:
        plain = FedAvg(fraction_evaluate=0.0)
        return Compressed(
            plain, UPLINK, feedback, memory=memory, checkpoint=path, seed=0
        )

    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    before = train(make(), grid=grid, num_rounds=3).arrays["w"].numpy()
    monkeypatch.setattr(framing, "VERSION", framing.VERSION + 1)
    strategy = make()
    with logged() as lines:
        result = train(strategy, grid=grid, num_rounds=8, resume=path)
    assert sum("feedback state was reset" in line for line in lines) == lost
    found = [r["num_replies"] - r["dropped"] for r in strategy.ledger.rounds()]
    assert found == [NUM_NODES] * 3 + [usable] + [NUM_NODES] * 4
    assert np.linalg.norm(result.arrays["w"].numpy() - before) > 0.1


def test_neighbours_restart_from_their_public_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server dies before an evaluation acknowledges the nodes' last messages."""
    path, app = tmp_path / "c", federation.App()

    def make() -> Consensus:
        settings = {"evaluate_every": 100, "checkpoint": path}
        return Consensus(federation.MIXING, **federation.COMPRESSED, **settings)

    def die(message: Message) -> None:
        if message.metadata.message_type == "evaluate":
            raise Killed

    grid = LoopbackGrid(app.app, NUM_NODES)
    grid.on_request = die
    with pytest.raises(Killed):
        federation.train(make(), app, 3, grid)
    grid.on_request = None
    monkeypatch.setattr(framing, "VERSION", framing.VERSION + 1)
    with logged() as lines:
        result, _ = federation.train(make(), app, 6, grid, resume=path)
    assert any("feedback state was reset" in line for line in lines)
    mixed = [m["num_mixed"] for m in result.train_metrics_clientapp.values()]
    assert mixed == [NUM_NODES] * 6


def test_a_client_that_has_missed_models_gets_a_full_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "c"

    def make() -> Compressed:
        return Compressed(
            inner(0.5), UPLINK, downlink=DOWNLINK, checkpoint=path, seed=0
        )

    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    train(make(), grid=grid, num_rounds=7)
    monkeypatch.setattr(framing, "VERSION", framing.VERSION + 1)
    strategy = make()
    with logged() as lines:
        train(strategy, grid=grid, num_rounds=12, resume=path)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [2] * 12
    assert not any("expected format version" in x for x in lines if "state" not in x)
