"""The compressed downlink under network faults and client failures."""

from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import Context, Message
from torch import Tensor

import fl_lowrank.downlink.reference_model
import fl_lowrank.downlink.server
import fl_lowrank.strategies.nodes.registry
from fl_lowrank.clients import ContextHome, FileHome
from fl_lowrank.downlink.reference_model import apply_delta
from fl_lowrank.tools.testing import LOST, Fault, Faults, ScriptedFaults, late
from tests.support.downlink_runs import (
    ALL_DELTAS,
    ALL_UNCOMPRESSED,
    RecordingGrid,
    check_references,
    compress,
    downlink_of,
    inner,
    train_rounds,
)
from tests.support.random_faults import ALL_FAULTS
from tests.support.small_runs import (
    NUM_NODES,
    partition_of,
    quadratic_app,
    train,
)


@pytest.fixture(autouse=True)
def _tune_for_small_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    # No time passes on the loopback grid, so ask silent nodes again at once.
    monkeypatch.setattr(fl_lowrank.strategies.nodes.registry, "RETRY_SECONDS", -1.0)
    # With so few nodes, the reference model would otherwise advance in every round.
    monkeypatch.setattr(fl_lowrank.downlink.server, "CATCH_UP_RATIO", 0.4)


# Exchange 1 registers the nodes; then each round is one exchange.


@pytest.mark.usefixtures("both_shard_sizes")
def test_lost_reply_causes_one_redundant_delta() -> None:
    """The client is ahead of what the server assumes, and skips the first delta."""
    grid = RecordingGrid(faults=ScriptedFaults({(3, 0): Fault(reply=LOST)}))
    strategy = compress(inner())
    assert train_rounds(grid, strategy, 5) == [ALL_UNCOMPRESSED, *[ALL_DELTAS] * 4]
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 3, 4, 4, 4]
    sent = {
        e.client: e.size_bytes
        for e in strategy.ledger.entries
        if (e.round, e.direction) == (3, "down")
    }
    assert sent.pop("partition-0") > max(sent.values())  # one more delta
    assert len(set(sent.values())) == 1
    check_references(grid, strategy)


def test_client_catches_up_after_a_lost_request() -> None:
    grid = RecordingGrid(faults=ScriptedFaults({(3, 0): Fault(request=LOST)}))
    strategy = compress(inner())
    assert train_rounds(grid, strategy, 4) == [
        ALL_UNCOMPRESSED,
        ALL_DELTAS[1:],
        ALL_DELTAS,
        ALL_DELTAS,
    ]
    check_references(grid, strategy)


def test_late_request_does_not_revert_the_reference() -> None:
    """A copy of round 1's uncompressed model arrives in round 3."""
    grid = RecordingGrid(faults=ScriptedFaults({(2, 0): Fault(request=(0, 2))}))
    strategy = compress(inner())
    rounds = train_rounds(grid, strategy, 4)
    assert sorted(rounds[2]) == sorted([*ALL_DELTAS, (0, True)])
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 4, 4, 4]
    check_references(grid, strategy)
    assert all(not whole for _, whole in rounds[3])


@pytest.mark.usefixtures("both_shard_sizes")
def test_client_that_lost_its_state_receives_the_uncompressed_model() -> None:
    grid = RecordingGrid(faults=ScriptedFaults({(3, 2): Fault(lose_memory=True)}))
    strategy = compress(inner())
    rounds = train_rounds(grid, strategy, 5)
    resent = sorted([*ALL_DELTAS, (2, True)])
    assert rounds == [ALL_UNCOMPRESSED, resent, ALL_DELTAS, ALL_DELTAS, ALL_DELTAS]
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4] * 5
    check_references(grid, strategy)


@pytest.mark.usefixtures("both_shard_sizes")
def test_crash_before_the_reference_is_saved_is_detected() -> None:
    grid = RecordingGrid(faults=ScriptedFaults({(3, 1): Fault(crash="after_reply")}))
    strategy = compress(inner())
    rounds = train_rounds(grid, strategy, 5)
    resent = sorted([*ALL_DELTAS, (1, True)])
    assert rounds == [ALL_UNCOMPRESSED, ALL_DELTAS, resent, ALL_DELTAS, ALL_DELTAS]
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4] * 5
    check_references(grid, strategy)


def test_late_reply_does_not_affect_the_downlink() -> None:
    grid = RecordingGrid(faults=ScriptedFaults({(3, 3): Fault(reply=late(1))}))
    strategy = compress(inner())
    assert train_rounds(grid, strategy, 5) == [ALL_UNCOMPRESSED, *[ALL_DELTAS] * 4]
    check_references(grid, strategy)


def test_late_reply_does_not_acknowledge_a_newer_model() -> None:
    """The reply of round 2 arrives in round 3, whose request is lost.

    If the server took it for a reply to round 3, the update of round 4 would be lost.
    """
    faults = {(3, 0): Fault(reply=late(1)), (4, 0): Fault(request=LOST)}
    grid = RecordingGrid(faults=ScriptedFaults(faults))
    strategy = compress(inner())
    rounds = train_rounds(grid, strategy, 5)
    behind = [ALL_UNCOMPRESSED[0], *ALL_DELTAS[1:]]  # by two rounds
    assert rounds == [ALL_UNCOMPRESSED, ALL_DELTAS, ALL_DELTAS[1:], behind, ALL_DELTAS]
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 3, 3, 4, 4]
    check_references(grid, strategy)


@pytest.mark.parametrize(
    ("where", "replays", "both_shard_sizes"),
    [
        ("context", False, "usual shards"),
        ("context", True, "tiny shards"),
        ("file", False, "tiny shards"),
        ("file", True, "usual shards"),
    ],
    indirect=["both_shard_sizes"],
)
@pytest.mark.usefixtures("both_shard_sizes")
def test_references_agree_under_many_faults(
    where: str, tmp_path: Path, *, replays: bool
) -> None:
    home = FileHome(tmp_path, durable=False) if where == "file" else ContextHome()
    grid = RecordingGrid(faults=ALL_FAULTS, home=home)

    def end_faults(server_round: int, _: object) -> None:
        if server_round == 40:
            grid.faults = Faults()
            strategy.inner.fraction_train = 1.0

    strategy = compress(inner(0.5), seed=1, replays=replays)
    train(strategy, grid=grid, num_rounds=44, evaluate_fn=end_faults)
    check_references(grid, strategy, home)
    assert sum(len(sent.links) for sent in grid.broadcasts) > 20
    assert (sum(bool(sent.rest) for sent in grid.broadcasts) > 10) == replays
    assert grid.count_uncompressed() > NUM_NODES
    if where == "file":
        files = sorted(p.name for p in tmp_path.rglob("*.full"))
        assert len([f for f in files if "-reference" in f]) == NUM_NODES
    else:
        # ``lose_memory`` clears only the Context, so it has no effect on files.
        assert grid.count_uncompressed() > 2 * NUM_NODES


def test_client_with_different_rounding_falls_back_to_uncompressed_models(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The server stops sending it deltas after three rejections."""
    grid = RecordingGrid()
    app = quadratic_app()

    def call(message: Message, context: Context) -> Message:
        def apply_delta_inexactly(*arguments: Any) -> dict[str, Tensor]:
            out = apply_delta(*arguments)
            if partition_of(context) == 1:
                out["w"] = torch.nextafter(out["w"], torch.tensor(9.0))
            return out

        with monkeypatch.context() as patch:
            patch.setattr(
                fl_lowrank.downlink.reference_model,
                "apply_delta",
                apply_delta_inexactly,
            )
            return app(message, context)

    grid.client_app = call
    strategy = compress(inner())
    train_rounds(grid, strategy, 12)
    replies = [r["num_replies"] for r in strategy.ledger.rounds()]
    assert replies == [4] * 12
    assert downlink_of(strategy).clients["partition-1"].refusals == 4  # 2, 3, 5, 9
