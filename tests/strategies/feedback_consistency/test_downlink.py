"""Consistency of feedback state and reference models with a compressed downlink."""

from __future__ import annotations

import pytest
from flwr.app import Array, ArrayRecord

import fl_lowrank.downlink.server
from fl_lowrank.clients.storage import default
from fl_lowrank.feedback_state.create import MemoryMode
from tests.strategies.feedback_consistency.clients import MODEL
from tests.strategies.feedback_consistency.training import (
    Conditions,
    Run,
    network_faults,
    set_up,
    train,
)
from tests.strategies.links.downlink_oracle import ReferenceOracle


@pytest.fixture(autouse=True)
def _advance_reference_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    # With so few nodes, the reference model would otherwise advance in every round.
    monkeypatch.setattr(fl_lowrank.downlink.server, "CATCH_UP_RATIO", 0.3)


def set_up_with_references(conditions: Conditions) -> tuple[Run, ReferenceOracle]:
    run = set_up(conditions)
    model = ArrayRecord({k: Array(v) for k, v in MODEL.items()})
    return run, ReferenceOracle(run.grid, model)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("feedback", "memory", "uplink", "seed"),
    [
        ("ef21", "per-node", "topk(fraction=0.2)", 33),
        ("ef", "sum", "topk(fraction=0.2)", 31),
        ("diana(rate=0.25)", "sum", "randk(fraction=0.4)", 34),
    ],
)
def test_states_agree_under_network_faults(
    feedback: str, memory: MemoryMode, uplink: str, seed: int
) -> None:
    conditions = Conditions(
        feedback,
        uplink,
        fraction_train=0.7,
        fraction_evaluate=0.2,
        num_rounds=25,
        faults=network_faults(seed, lose_memory=0.03),
        damage=0.03,
        refuse_every=11,
        memory=memory,
        downlink="*: natural()",
        seed=seed,
    )
    run, references = set_up_with_references(conditions)
    train(conditions, after_round=lambda *_: check(references), run=run)
    assert run.oracle.events["applied"] > 30
    assert references.counts["links"] > 50
    assert references.counts["steps"] > 10
    # Lost states and lost replies occurred, and the clients recovered.
    assert conditions.num_nodes < references.counts["whole"] < 100
    assert references.check_clients() == conditions.num_nodes


@pytest.mark.slow
@pytest.mark.parametrize("feedback", ["ef21", "ef"])
def test_states_agree_after_restarts(feedback: str) -> None:
    """Clients hold reference models that the restarted server does not know."""
    conditions = Conditions(
        feedback,
        faults=network_faults(9),
        num_rounds=22,
        restarts={5: 0, 10: 1, 11: 3, 16: 5},
        downlink="*: natural()",
        seed=9,
    )
    run, references = set_up_with_references(conditions)
    train(conditions, after_round=lambda *_: check(references), run=run)
    events = run.oracle.events
    assert events["restart"] == len(conditions.restarts)
    assert events["undone"] > 10
    assert events["applied"] > 50


def check(references: ReferenceOracle) -> None:
    references.check_clients()


@pytest.mark.slow
def test_no_request_is_rejected_without_faults() -> None:
    conditions = Conditions("ef", num_rounds=6, downlink="*: natural()", num_quiet=1)
    run, references = set_up_with_references(conditions)
    train(conditions, run=run)
    assert run.oracle.events["refused"] == 0
    assert references.counts["whole"] == conditions.num_nodes
    for context in run.grid.contexts.values():
        assert {default.STATE_KEY, default.REFERENCE_KEY} <= set(context.state)
