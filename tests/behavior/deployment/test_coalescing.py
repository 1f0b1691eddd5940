"""Deployed runs coalesce their messages, and otherwise behave like simulations."""

from unittest.mock import Mock

import pytest
from flwr.app import Message
from flwr.clientapp.mod import arrays_size_mod, message_size_mod
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.coalescing import KEY, coalesce
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.conversations.golden import read
from tests.conversations.listening import record_transcript, summary
from tests.conversations.trainings import TRAININGS
from tests.support import decentralised_runs as decentralised
from tests.support.small_runs import (
    NUM_NODES,
    initial_arrays,
    logged,
    quadratic_app,
    train,
)


@pytest.fixture(autouse=True)
def coalescing(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Make the server behave as if a SuperLink had started it."""
    monkeypatch.setattr(
        "fl_lowrank.strategies.nodes.coalescing.is_deployed", lambda: True
    )
    spy = Mock(wraps=coalesce)
    monkeypatch.setattr("fl_lowrank.strategies.nodes.coalescing.coalesce", spy)
    return spy


@pytest.mark.parametrize(
    "name",
    [
        *("ef-faults", "identity", "none", "downlink-faults", "personal", "median"),
        *("grid-faults", "diloco", "consensus", "gossip"),
    ],
)
def test_coalescing_does_not_change_the_transcript(name: str, coalescing: Mock) -> None:
    """The transcript covers all records of all messages, and the final model."""
    assert summary(record_transcript(TRAININGS[name])) == read()[name]
    assert coalescing.called == (name != "none")


def test_flowers_size_mods_report_the_right_sizes(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Outside `CompressionMod` they see compressed arrays, inside it the app's."""
    mods = [message_size_mod, arrays_size_mod, CompressionMod(), arrays_size_mod]
    grid = LoopbackGrid(quadratic_app(mods), 1)
    sizes: list[int] = []

    def record_size(message: Message) -> None:
        records = message.content.array_records.values()
        sizes.append(sum(record.count_bytes() for record in records))

    grid.on_request = grid.on_reply = record_size
    inner = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    arrays = initial_arrays()
    with caplog.at_level("INFO", "flwr"):
        strategy = Compressed(inner, uplink="topk(fraction=0.05) >> natural()", seed=0)
        train(strategy, grid=grid, arrays=arrays, num_rounds=1)
    lines = [r.getMessage() for r in caplog.records if "Total array" in r.getMessage()]
    *_, received, sent = sizes
    assert sent < received == arrays.count_bytes()
    assert lines[-4:] == [
        f"Total array elements received: {received} bytes",
        f"Total array elements received: {received} bytes",
        f"Total array elements sent: {received} bytes",
        f"Total array elements sent: {sent} bytes",
    ]


def corrupt(grid: LoopbackGrid, message: Message) -> None:
    """Add an unexpected entry to the second client's coalesced reply."""
    if message.metadata.src_node_id == grid.node_ids[1] and KEY in message.content:
        message.content[KEY]["more"] = 5


def test_a_corrupted_reply_affects_only_its_sender(
    caplog: pytest.LogCaptureFixture,
) -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    grid.on_reply = lambda message: corrupt(grid, message)
    strategy = Compressed(FedAvg(), seed=0)
    with caplog.at_level("INFO", "flwr"):
        train(strategy, grid=grid, num_rounds=3)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [NUM_NODES - 1] * 3
    assert "coalesced message: invalid content" in caplog.text


def test_a_corrupted_consensus_reply_affects_only_its_sender() -> None:
    app, strategy = decentralised.App(), decentralised.STRATEGIES["consensus"]()
    grid = LoopbackGrid(app.app, decentralised.NUM_NODES)
    grid.on_reply = lambda message: corrupt(grid, message)
    with logged() as lines:
        decentralised.train(strategy, app, 3, grid)
    assert sorted(strategy.evaluation.models) == [0, 2, 3]
    assert any("partition-1: coalesced message: invalid" in line for line in lines)
