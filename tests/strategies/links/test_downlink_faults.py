"""The compressed downlink under network faults and client failures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import Context, Message
from torch import Tensor

import fl_lowrank.downlink.client
import fl_lowrank.downlink.reference_model
import fl_lowrank.downlink.server
import fl_lowrank.strategies.nodes.registry
from fl_lowrank.clients import FileHome
from fl_lowrank.downlink.message import Link
from fl_lowrank.downlink.reference_model import apply_delta, working_layout
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.model.codec import layout_of
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LOST, Fault, ScriptedFaults, late
from tests.strategies.federation import (
    NUM_NODES,
    partition_of,
    quadratic_app,
    run_state_of,
)
from tests.strategies.feedback_consistency.training import network_faults
from tests.strategies.links.downlink_oracle import downlink_of
from tests.strategies.links.federation import (
    ALL_DELTAS,
    ALL_UNCOMPRESSED,
    DOWNLINK,
    UPLINK,
    grid_with_oracle,
    inner,
    train_rounds,
)

Model = Mapping[str, Tensor]


@pytest.fixture(autouse=True)
def _tune_for_small_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    # No time passes on the loopback grid, so ask silent nodes again at once.
    monkeypatch.setattr(fl_lowrank.strategies.nodes.registry, "RETRY_SECONDS", -1.0)
    # With so few nodes, the reference model would otherwise advance in every round.
    monkeypatch.setattr(fl_lowrank.downlink.server, "CATCH_UP_RATIO", 0.4)


# Exchange 1 registers the nodes; then each round is one exchange.


def test_lost_reply_causes_one_redundant_delta() -> None:
    """The client is ahead of what the server assumes, and skips the first delta."""
    grid, oracle = grid_with_oracle(faults=ScriptedFaults({(3, 0): Fault(reply=LOST)}))
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    assert train_rounds(grid, strategy, 5) == [ALL_UNCOMPRESSED, *[ALL_DELTAS] * 4]
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 3, 4, 4, 4]
    sent = {
        e.client: e.size_bytes
        for e in strategy.ledger.entries
        if (e.round, e.direction) == (3, "down")
    }
    assert sent.pop("partition-0") > max(sent.values())  # one more delta
    assert len(set(sent.values())) == 1
    assert oracle.check_clients() == NUM_NODES


def test_client_catches_up_after_a_lost_request() -> None:
    grid, oracle = grid_with_oracle(
        faults=ScriptedFaults({(3, 0): Fault(request=LOST)})
    )
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    assert train_rounds(grid, strategy, 4) == [
        ALL_UNCOMPRESSED,
        ALL_DELTAS[1:],
        ALL_DELTAS,
        ALL_DELTAS,
    ]
    assert oracle.check_clients() == NUM_NODES


@pytest.mark.slow
def test_late_request_does_not_revert_the_reference() -> None:
    """A copy of round 1's uncompressed model arrives in round 3."""
    grid, oracle = grid_with_oracle(
        faults=ScriptedFaults({(2, 0): Fault(request=(0, 2))})
    )
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    rounds = train_rounds(grid, strategy, 4)
    assert sorted(rounds[2]) == sorted([*ALL_DELTAS, (0, True)])
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 4, 4, 4]
    assert oracle.check_clients() == NUM_NODES
    assert all(not whole for _, whole in rounds[3])


def test_client_that_lost_its_state_receives_the_uncompressed_model() -> None:
    grid, oracle = grid_with_oracle(
        faults=ScriptedFaults({(3, 2): Fault(lose_memory=True)})
    )
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    rounds = train_rounds(grid, strategy, 5)
    asked = [(node, node == 2) for node in range(NUM_NODES)]
    assert rounds == [ALL_UNCOMPRESSED, ALL_DELTAS, asked, ALL_DELTAS, ALL_DELTAS]
    # Only one update is lost.
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 3, 4, 4, 4]
    assert oracle.check_clients() == NUM_NODES


def test_crash_before_the_reference_is_saved_is_detected() -> None:
    grid, oracle = grid_with_oracle(
        faults=ScriptedFaults({(3, 1): Fault(crash="after_reply")})
    )
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    rounds = train_rounds(grid, strategy, 5)
    asked = [(node, node == 1) for node in range(NUM_NODES)]
    assert rounds == [ALL_UNCOMPRESSED, ALL_DELTAS, ALL_DELTAS, asked, ALL_DELTAS]
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 4, 3, 4, 4]
    oracle.check_clients()


@pytest.mark.slow
def test_late_reply_does_not_affect_the_downlink() -> None:
    grid, oracle = grid_with_oracle(
        faults=ScriptedFaults({(3, 3): Fault(reply=late(1))})
    )
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    assert train_rounds(grid, strategy, 5) == [ALL_UNCOMPRESSED, *[ALL_DELTAS] * 4]
    assert oracle.check_clients() == NUM_NODES


@pytest.mark.slow
def test_late_reply_does_not_acknowledge_a_newer_model() -> None:
    """The reply of round 2 arrives in round 3, whose request is lost.

    If the server took it for a reply to round 3, the update of round 4 would be lost.
    """
    faults = {(3, 0): Fault(reply=late(1)), (4, 0): Fault(request=LOST)}
    grid, oracle = grid_with_oracle(faults=ScriptedFaults(faults))
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    rounds = train_rounds(grid, strategy, 5)
    behind = [ALL_UNCOMPRESSED[0], *ALL_DELTAS[1:]]  # by two rounds
    assert rounds == [ALL_UNCOMPRESSED, ALL_DELTAS, ALL_DELTAS[1:], behind, ALL_DELTAS]
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [4, 3, 3, 4, 4]
    assert oracle.check_clients() == NUM_NODES


@pytest.mark.slow
@pytest.mark.parametrize("where", ["context", "file"])
def test_references_agree_under_many_faults(where: str, tmp_path: Path) -> None:
    home = FileHome(tmp_path, durable=False) if where == "file" else None
    grid, oracle = grid_with_oracle(
        faults=network_faults(5, lose_memory=0.05), home=home
    )
    run_id = []

    def load(context: Context) -> ClientState | None:
        assert home is not None
        with home.open(context, run_id[0], "reference") as slot:
            return slot.memory

    strategy = Compressed(inner(0.5), UPLINK, "ef(ahead=0)", downlink=DOWNLINK, seed=1)
    train_rounds(grid, strategy, 40)
    run_id.append(run_state_of(strategy).feedback_state.run_id)
    assert oracle.check_clients(load if home else None) == NUM_NODES
    assert oracle.counts["links"] > 20
    assert oracle.counts["steps"] > 10
    assert oracle.counts["whole"] > NUM_NODES
    if home:
        files = sorted(p.name for p in tmp_path.rglob("*.full"))
        assert len([f for f in files if "-reference" in f]) == NUM_NODES
    else:
        # ``lose_memory`` clears only the Context, so it has no effect on files.
        assert oracle.counts["whole"] > 2 * NUM_NODES


# --- without the fingerprint check


def apply_links_unchecked(
    reference: Model,
    held: int,
    links: Sequence[Link],
    end: int,
    whole: Model | None,
    **_: object,
) -> Model:
    """Apply all deltas without checking their fingerprints."""
    layout = working_layout(layout_of(reference))
    for link in links:
        reference = apply_delta(reference, link.data, layout)
    return reference


@pytest.mark.slow
def test_references_diverge_without_the_fingerprint_check(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    grid, _ = grid_with_oracle(faults=ScriptedFaults({(3, 0): Fault(reply=LOST)}))
    monkeypatch.setattr(
        fl_lowrank.downlink.client, "apply_links", apply_links_unchecked
    )
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    # The oracle's assertion fails inside the client, which replies with an error.
    train_rounds(grid, strategy, 4)
    assert [r["num_replies"] for r in strategy.ledger.rounds()][:3] == [4, 3, 3]


@pytest.mark.slow
def test_client_with_different_rounding_falls_back_to_uncompressed_models(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The server stops sending it deltas after three rejections."""
    grid, _ = grid_with_oracle()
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
    strategy = Compressed(inner(), UPLINK, "ef(ahead=0)", downlink=DOWNLINK)
    train_rounds(grid, strategy, 12)
    replies = [r["num_replies"] for r in strategy.ledger.rounds()]
    assert replies == [4, 3, 4, 3, 4, 3, 4, 4, 4, 4, 4, 4]
    assert downlink_of(strategy).clients["partition-1"].refusals == 3
