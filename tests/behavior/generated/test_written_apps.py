"""For each array rule, guarantee and rare event, one app that reaches it.

A small sample of drawn apps would miss most of them. ``make soak`` varies these apps.
"""

from dataclasses import replace
from functools import cache

import pytest

from fl_lowrank.plan.rules import Reason
from tests.generated.app import TROUBLES, App, ArraySpec, Mishap
from tests.generated.checking import PROPERTIES, Tally, check_app
from tests.generated.process import observe_app
from tests.generated.rules import APPS_BY_CHECK, APPS_BY_RULE, FLEET_CHOICES

GRID, LEGACY, FEDBUFF = "CompressedGrid", "legacy", "FedBuff"
LARGE = 72, 64
DASHA = {"uplink": "randk(fraction=0.5)", "feedback": "dasha(rate=0.5)"}


def beside_weights(array: ArraySpec, **settings) -> App:
    """Return an app with ordinary weights, and with a second array."""
    return App((ArraySpec(), array), **settings)


def ordinary(**settings) -> App:
    """Return an app whose weights are compressed in both directions."""
    return replace(App((ArraySpec(LARGE),), downlink=True), **settings)


def repeat(kind: str, rounds, clients=(1,)) -> tuple[Mishap, ...]:
    return tuple(Mishap(kind, r, client) for r in rounds for client in clients)


@cache
def check(app: App) -> Tally:
    tally = Tally()
    check_app(app, tally)
    return tally


BY_RULE = {
    "opaque": beside_weights(ArraySpec(role="text"), strategy="custom"),
    "integer": beside_weights(ArraySpec(dtype="int64"), strategy="FedAdam"),
    "statistic": beside_weights(ArraySpec(role="statistic", behavior="variances")),
    "listed": beside_weights(ArraySpec(role="exact"), front_end=LEGACY),
    "reshaped": beside_weights(ArraySpec(role="flattened"), strategy="custom"),
    "new": beside_weights(ArraySpec(role="new"), front_end=GRID),
    "infinite": beside_weights(ArraySpec(start="infinite"), downlink=True),
    "personal": beside_weights(ArraySpec(role="personal"), front_end=FEDBUFF),
    "unchanged": beside_weights(
        ArraySpec(other="frozen", who="odd"), strategy="custom"
    ),
    "no-saving": App((ArraySpec(LARGE, "float16"),), uplink="topk(fraction=0.999)"),
    "harmful-rule": beside_weights(
        ArraySpec(role="uplink rule", behavior="variances"), seed=248, **DASHA
    ),
    "named": beside_weights(ArraySpec(role="uplink rule"), front_end=LEGACY),
    "masked": beside_weights(ArraySpec(other="masked", who="odd")),
    "copy": beside_weights(ArraySpec(other="copied", who="first"), front_end=GRID),
    "few-values": beside_weights(ArraySpec(behavior="binary"), front_end=LEGACY),
    "small": App((ArraySpec(LARGE), ArraySpec((10,)))),
    "recomputed": beside_weights(
        ArraySpec(other="recomputed", who="others"),
        strategy="FedMedian",
        num_rounds=4,
        downlink="topk(fraction=0.3)",
        seed=684,
    ),
    "squares": beside_weights(ArraySpec(behavior="squares"), downlink=True),
    "symmetric": beside_weights(ArraySpec(behavior="symmetric"), front_end=FEDBUFF),
    "moments": beside_weights(ArraySpec(behavior="moments"), front_end=GRID),
    "probabilities": beside_weights(
        ArraySpec((4, 9), behavior="probabilities"), downlink=True
    ),
    "one-sign": beside_weights(
        ArraySpec((200,), behavior="variances"), num_rounds=4, seed=242, **DASHA
    ),
    "from-zero": App(
        (
            *(ArraySpec(), ArraySpec(behavior="uneven", start="zeros")),
            ArraySpec(behavior="sparse delta"),
        ),
        preset="compact",
        feedback="ef21",
        memory="per-node",
        num_clients=3,
        num_rounds=4,
        absent=(2, 3),
        mishaps=(Mishap("lost request", 3, 0),),
        seed=17,
    ),
    "decayed": beside_weights(ArraySpec(LARGE, behavior="collapsed"), num_rounds=4),
    "uneven": beside_weights(ArraySpec(LARGE, behavior="uneven"), num_rounds=4),
    "large-update": beside_weights(
        ArraySpec(LARGE, behavior="noisy"), uplink="waterfill(ratio=0.03, nmse=0.3)"
    ),
    "delta": beside_weights(ArraySpec(behavior="delta"), strategy="custom"),
    "initial": ordinary(front_end=LEGACY),
    "default": ordinary(front_end=FEDBUFF),
}
FLOAT64 = {"downlink": "auto", "strategy": "custom"}
SECRET_HEAD = {
    "arrays": (ArraySpec(LARGE), ArraySpec((9, 40))),
    "strategy": "custom",
    "own_models": "secret head",
    "initial_arrays": "body",
}
BY_CHECK = {
    "uplink error": ordinary(uplink="waterfill(nmse=0.02)"),
    "uplink size": ordinary(uplink="waterfill(bytes=2500)", front_end=GRID),
    "downlink error": ordinary(downlink="waterfill(nmse=0.02)", front_end=LEGACY),
    "downlink size": ordinary(downlink="waterfill(ratio=0.1)"),
    "initial arrays": ordinary(initial_arrays="all"),
    "default step": ordinary(arrays=(ArraySpec((160, 128)),)),
    "lossless in float64": App((ArraySpec((256, 128), "float64"),), **FLOAT64),
    "preset in float64": App((ArraySpec((331, 99), "float64"),), **FLOAT64),
    "few values up": App(
        (ArraySpec((20, 32), "float64"), ArraySpec((5,), "float64")), **FLOAT64
    ),
    "clipped update": beside_weights(ArraySpec(LARGE), clips=True, num_clients=4),
    "restart": ordinary(edit="first model", num_rounds=4),
    "estimate": App(
        feedback="efdiana(rate=0.25)",
        memory="per-node",
        mishaps=(Mishap("eviction", 2, 0),),
    ),
    "shared vector": ordinary(feedback="ef21"),
    "residual": ordinary(strategy="FedAvgM", evaluates=True),
    "step-ahead": ordinary(feedback="ef(ahead=1)", storage="file"),
    "with a residual": beside_weights(
        ArraySpec(LARGE, other="frozen", who="odd", when="even"), strategy="custom"
    ),
    "unchanged entries": beside_weights(
        ArraySpec(LARGE, behavior="sparse"), strategy="custom"
    ),
    "variances down": beside_weights(
        ArraySpec((5, 80), behavior="columns"), downlink=True
    ),
    "variances of the mean": beside_weights(
        ArraySpec((200,), behavior="packed", start="zeros")
    ),
    "variances up": beside_weights(
        ArraySpec((200,), behavior="packed"), strategy="custom", downlink=True
    ),
    "zeros of the mean": beside_weights(ArraySpec(behavior="pruned")),
    "zeros up": beside_weights(ArraySpec(other="pruned", who="first"), front_end=GRID),
    "zeros down": ordinary(edit="prune"),
    "lossless rule": beside_weights(
        ArraySpec(LARGE, behavior="noisy", role="lossless rule"), downlink=True
    ),
    "size limit": beside_weights(
        ArraySpec(LARGE, behavior="pruned"), uplink="budget(bytes=900)"
    ),
    "bytes of few values": beside_weights(ArraySpec(LARGE, behavior="binary")),
    "ordinary app": App(
        (
            *(ArraySpec(LARGE), ArraySpec((64,), start="zeros")),
            *(ArraySpec((), "int64"), ArraySpec(behavior="frozen"), ArraySpec((9, 40))),
        ),
        downlink="auto",
    ),
    "decay factor": ordinary(
        uplink="waterfill(nmse=0.02)", weight_decay=0.05, num_rounds=5, rates="decaying"
    ),
}
#: These run on every front end, since each has its own code for nodes and faults.
FLEETS = {
    "other group": ordinary(
        strategy="custom", own_models="turns", num_clients=5, num_rounds=4, absent=(1,)
    ),
    "missed round": ordinary(num_clients=3, num_rounds=5, absent=(2, 3)),
    "other client": ordinary(num_clients=3, absent=(1,), **SECRET_HEAD),
    "second message": ordinary(mishaps=repeat("restart", (2, 3))),
    "savings": ordinary(mishaps=repeat("restart", range(2, 8)), num_rounds=10),
    "departed clients": ordinary(
        has_checkpoint=True, num_connected=2, num_clients=8, num_rounds=10
    ),
    **{
        kind: ordinary(
            mishaps=(Mishap(kind, 3, 0), Mishap("former node", 4, 0)),
            storage="file",
            num_rounds=4,
        )
        for kind in ("reused key", "old clone", "reconnection")
    },
}
BY_PROPERTY = {
    "every client": ordinary(num_clients=3, num_rounds=10, absent=tuple(range(1, 8))),
    "polling changes nothing": ordinary(
        front_end=GRID,
        polls=True,
        num_rounds=7,
        own_models="groups",
        mishaps=(Mishap("restart", 2, 1), Mishap("reused key", 3, 0)),
        has_checkpoint=True,
    ),
    "quiet rounds are cheap": ordinary(
        front_end=GRID,
        polls=True,
        mishaps=repeat("lost reply", range(2, 12)),
        num_rounds=15,
    ),
    "lossless is plain": App(uplink="identity()"),
}
VECTOR_FILES = {"feedback": "ef21", "memory": "per-node", "has_memory_dir": True}
#: Settings that reach some code only together.
COMBINATIONS = {
    "replays with a rule": beside_weights(
        ArraySpec(LARGE, role="downlink rule"),
        strategy="custom",
        downlink=True,
        replays=True,
        num_clients=3,
        absent=(2,),
        num_rounds=4,
    ),
    "resume with a new array": beside_weights(
        ArraySpec(role="new"), strategy="custom", resume_after=2
    ),
    "files with a paused array": beside_weights(
        ArraySpec(other="recomputed", who="all", when="from 3"),
        num_rounds=4,
        **VECTOR_FILES,
    ),
    "files with lost replies": App(
        mishaps=(
            Mishap("late reply", 1, 1),
            Mishap("eviction", 2, 1),
            Mishap("restart", 3, 0),
        ),
        num_rounds=4,
        resume_after=2,
        is_killed=True,
        **VECTOR_FILES,
    ),
    "an empty array on disk": App(
        (ArraySpec(LARGE), ArraySpec((0, 4))), downlink=True, shard_bytes=1
    ),
}
LATE_CLIENT = ordinary(
    mishaps=(Mishap("late model", 1, 1), Mishap("late training", 2, 1)),
    is_deployed=True,
    num_rounds=4,
)


@pytest.mark.parametrize("rule", BY_RULE)
def test_an_app_reaches_the_rule_and_has_all_properties(rule):
    assert check(BY_RULE[rule]).reasons[rule]


def test_an_update_that_could_overflow_reaches_its_rule():
    mishaps = repeat("huge update", [2], (0, 1))
    record = observe_app(ordinary(downlink=None, num_rounds=2, mishaps=mishaps, seed=2))
    assert "huge" in {row["reason"] for row in record.ledger.arrays()}


@pytest.mark.parametrize("label", BY_CHECK)
def test_an_app_tries_the_guarantee_and_has_all_properties(label):
    assert any(counts[label] for counts in check(BY_CHECK[label]).checks.values())


@pytest.mark.parametrize("front_end", ["Compressed", GRID, LEGACY, FEDBUFF])
@pytest.mark.parametrize("label", FLEETS)
def test_a_fleet_that_changes_has_all_properties(label, front_end):
    tally = check(replace(FLEETS[label], front_end=front_end))
    assert any(counts[label] for counts in tally.checks.values())


@pytest.mark.parametrize("name", BY_PROPERTY)
def test_an_app_reaches_the_property(name):
    assert check(BY_PROPERTY[name]).checks[name]


@pytest.mark.parametrize("name", COMBINATIONS)
def test_a_combination_of_settings_has_all_properties(name):
    assert check(COMBINATIONS[name]).checks["true ledger"]


def test_a_large_fleet_has_all_properties():
    fleet = {"num_clients": 18, "num_uneven_rounds": 5, "num_rounds": 11}
    app = ordinary(uplink="sign()", replays=True, has_checkpoint=True, **fleet)
    assert check(app).checks["quiet rounds are cheap"]["large fleet"]


def test_a_late_client_catches_up():
    assert len(check(LATE_CLIENT).checks["late clients catch up"]) == 3


@pytest.mark.parametrize("kind", TROUBLES)
def test_an_app_recovers_from_its_own_trouble(kind):
    clients = (0,) if kind == "no examples" else (0, 1)  # Flower divides by their sum
    app = ordinary(mishaps=repeat(kind, [2], clients), num_rounds=12)
    assert check(app).checks["recovery"]["savings"]


def test_each_property_is_checked():
    apps = *BY_CHECK.values(), *BY_PROPERTY.values(), LATE_CLIENT
    reached = {name for app in apps for name in PROPERTIES if check(app).checks[name]}
    assert reached == PROPERTIES.keys()
    labels = {x for app in apps for found in check(app).checks.values() for x in found}
    assert labels >= {"mean", "delta"}
    restarted = check(FLEETS["second message"])
    assert restarted.checks["the app's records stay"]["second message"]


def test_each_rule_and_label_has_an_app():
    rules = list(Reason)
    array_rules = set(map(str, rules[: rules.index(Reason.DEFAULT) + 1]))
    # No generated server appends arrays to its model, or adds replies up; see
    # test_legacy_arrays.py and test_rescaled_replies.py.
    assert {*BY_RULE, "huge", "appended", "rescaled"} == array_rules
    assert BY_RULE.keys() == APPS_BY_RULE.keys()
    assert BY_CHECK.keys() >= APPS_BY_CHECK.keys()
    assert FLEETS.keys() == FLEET_CHOICES.keys()
