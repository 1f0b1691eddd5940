"""Client and server feedback states stay consistent under random network faults.

The oracle in ``oracle.py`` computes every state independently, and compares it with the
real one after each round.
"""

from __future__ import annotations

import pytest

from fl_lowrank.tools.testing import EventKind
from tests.strategies.feedback_consistency.training import (
    Conditions,
    network_faults,
    train,
)

#: Minimum number of network events for each setting; 10,000 in total.
NUM_EVENTS = {
    "all nodes": 3_200,
    "half of the nodes, no evaluation": 1_300,
    "FedAdam, low rank": 2_900,
    "half of the nodes, warm starts": 2_600,
}

CONDITIONS = {
    "all nodes": {"uplink": "topk(fraction=0.2)", "num_rounds": 80},
    "half of the nodes, no evaluation": {
        "uplink": "natural_stochastic()",
        "num_nodes": 8,
        "num_rounds": 85,
        "fraction_train": 0.5,
        "fraction_evaluate": 0.0,
    },
    "FedAdam, low rank": {
        "uplink": "*.bias: identity(); *: svd(rank=1)",
        "num_nodes": 5,
        "num_rounds": 105,
        "inner": "fedadam",
        "fraction_evaluate": 0.6,
    },
    "half of the nodes, warm starts": {
        "uplink": "*.bias: topk(k=2) >> natural_stochastic(); *: powersgd(rank=1)",
        "num_nodes": 8,
        "num_rounds": 70,
        "fraction_train": 0.5,
    },
}
#: The events that can occur here; no message expires in so short a run.
KINDS = set(EventKind) - {
    *(EventKind.REQUEST_EXPIRED, EventKind.REPLY_EXPIRED),
    *(EventKind.REQUEST_DAMAGED, EventKind.REPLY_DAMAGED),
}


#: For error-feedback methods that need an unbiased compressor.
UNBIASED = {
    "all nodes": "randk(fraction=0.4)",
    "half of the nodes, no evaluation": "natural_stochastic()",
    "FedAdam, low rank": "*.bias: identity(); *: sparse_dithering_unbiased(omega=2)",
    "half of the nodes, warm starts": "*: randk(k=3) >> natural_stochastic()",
}


@pytest.mark.slow  # `test_scenarios` has shorter runs
@pytest.mark.parametrize(
    ("feedback", "name"),
    [
        ("ef", "FedAdam, low rank"),
        ("ef21", "half of the nodes, no evaluation"),
        ("ef21sgdm(momentum=0.3)", "all nodes"),
        ("diana(rate=0.25)", "half of the nodes, warm starts"),
        ("dasha(rate=0.3)", "FedAdam, low rank"),
    ],
)
def test_states_agree_under_network_faults(feedback: str, name: str) -> None:
    seed = list(CONDITIONS).index(name)
    changes = CONDITIONS[name]
    if feedback.startswith(("diana", "dasha")):
        changes = changes | {"uplink": UNBIASED[name]}
    conditions = Conditions(
        feedback,
        faults=network_faults(seed),
        damage=0.03,
        refuse_every=11,
        seed=seed,
        **changes,
    )
    run = train(conditions)
    print(name, len(run.grid.events), dict(events := run.oracle.events))
    assert len(run.grid.events) >= NUM_EVENTS[name]
    # The test is only meaningful if every kind of fault occurred.
    assert set(run.grid.counts()) >= KINDS - {EventKind.CLIENT_RAISED}
    events = run.oracle.events
    causes = (
        ["gave up, not delivered"] if feedback == "ef" else ["reset", "gave up, epoch"]
    )
    for event in ["refused", "applied, but not saved", *causes]:
        assert events[event] > 0, event
    assert events["applied"] >= NUM_EVENTS[name] // 25
    assert set(run.memories.clients) == set(run.oracle.node_ids)
    if feedback == "ef":
        assert run.memories.num_resets == 0


@pytest.mark.slow
@pytest.mark.parametrize("feedback", ["ef21", "diana(rate=0.25)"])
def test_per_client_states_agree_under_network_faults(feedback: str) -> None:
    """A lost state affects only its client, and never causes a global reset."""
    conditions = Conditions(
        feedback,
        UNBIASED["all nodes"] if "diana" in feedback else "topk(fraction=0.2)",
        faults=network_faults(3),
        damage=0.03,
        refuse_every=11,
        num_rounds=50,
        fraction_train=0.6,
        memory="per-node",
        seed=3,
    )
    run = train(conditions)
    events = run.oracle.events
    for event in ["refused", "applied, but not saved", "gave up, lost"]:
        assert events[event] > 0, event
    assert events["applied"] > 50
    assert run.memories.num_resets == 0


@pytest.mark.slow  # `test_downlink` also covers restarts
@pytest.mark.parametrize("feedback", ["ef21", "ef"])
def test_states_agree_after_restarts_from_older_checkpoints(feedback: str) -> None:
    conditions = Conditions(
        feedback,
        faults=network_faults(9),
        num_rounds=60,
        inner="fedavg",
        restarts={7: 0, 15: 1, 16: 3, 24: 0, 33: 6, 41: 2, 48: 1},
        seed=9,
    )
    events = train(conditions).oracle.events
    assert events["restart"] == len(conditions.restarts)
    assert events["undone"] > 20
    assert events["applied"] > 120


@pytest.mark.slow
@pytest.mark.parametrize(("feedback", "seed"), [("ef", 31), ("ef21", 100)])
def test_states_agree_after_restarts_with_partial_participation(
    feedback: str, seed: int
) -> None:
    """Unsaved updates are applied, then undone before their clients are notified."""
    conditions = Conditions(
        feedback,
        faults=network_faults(seed, crash_after_reply=0.1, lose_memory=0.03),
        num_rounds=30,
        fraction_train=0.5,
        fraction_evaluate=0.2,
        restarts={12: 0, 20: 3},
        seed=seed,
    )
    events = train(conditions).oracle.events
    assert events["applied, but not saved"] > 0
    assert events["undone"] > 0


@pytest.mark.slow
def test_float32_rounding_does_not_accumulate_in_a_long_run() -> None:
    faults = network_faults(5, crash_after_reply=0.0, lose_memory=0.0)
    run = train(Conditions("ef21", faults=faults, num_rounds=100, num_nodes=4, seed=5))
    assert run.memories.num_resets == 0
    assert run.oracle.events["applied"] > 100
    assert run.oracle.verdict.worst < 5e-7
