"""All properties hold in seeded samples of generated federations."""

from functools import partial

import pytest

from fl_lowrank.plan.rules import Reason
from tests.generated.app import TROUBLES, App, ArraySpec, Mishap
from tests.generated.checking import PROPERTIES, Tally, check_app
from tests.generated.drawing import (
    draw_apps,
    draw_decaying_apps,
    draw_late_apps,
    draw_ordinary_apps,
    draw_troubled_apps,
)
from tests.generated.faults import FAULTS, insert_fault
from tests.generated.process import observe_app
from tests.generated.rules import (
    APPS_BY_CHECK,
    APPS_BY_RULE,
    APPS_OUT_OF_STEP,
    APPS_WITH_SILENT_CLIENT,
    FLEET_CHOICES,
    LARGE_FLEET_CHOICES,
)
from tests.generated.sampling import check_sample

pytestmark = pytest.mark.ci

FRONT_ENDS = ("Compressed", "CompressedGrid", "legacy", "FedBuff")
#: Reaches the properties of isolation and restarts, which a small sample may miss.
RESTARTING_GROUPS = App(
    arrays=(ArraySpec((72, 64)),),
    front_end="CompressedGrid",
    downlink=True,
    polls=True,
    num_rounds=7,
    own_models="groups",
    mishaps=(Mishap("restart", 2, 1), Mishap("reused key", 3, 0)),
    has_checkpoint=True,
)
LATE_CLIENT = App(
    arrays=(ArraySpec((72, 64)),),
    downlink=True,
    mishaps=(Mishap("late model", 1, 1), Mishap("late training", 2, 1)),
    is_deployed=True,
)


def test_a_small_sample_has_all_properties() -> None:
    tally = Tally()
    check = partial(check_app, tally=tally)
    check_sample(check, draw_apps(), 12, "small")
    for label, apps in APPS_BY_CHECK.items():
        check_sample(check, apps, 2, label)
    check_sample(check, draw_apps(uplink="identity()", downlink=None), 3, "lossless")
    check(RESTARTING_GROUPS)
    check(LATE_CLIENT)
    assert [name for name in PROPERTIES if not tally.checks[name]] == []
    labels = {label for counts in tally.checks.values() for label in counts}
    assert labels >= {"residual", "shared vector", "mean", "delta", "step-ahead"}
    assert tally.checks["the app's records stay"]["second message"]
    assert labels >= {"uplink error", "uplink size", "downlink error", "downlink size"}


def test_apps_with_weight_decay_have_all_properties() -> None:
    tally = Tally()
    check_sample(partial(check_app, tally=tally), draw_decaying_apps(), 25, "decay")
    assert any(counts["decay factor"] for counts in tally.checks.values())


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_lossless_runs_equal_plain_flower(front_end: str) -> None:
    tally = Tally()
    apps = draw_apps(front_end=front_end, uplink="identity()", downlink=None)
    check_sample(partial(check_app, tally=tally), apps, 18, front_end)
    assert tally.checks["lossless is plain"]


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("memory", ["sum", "per-node"])
@pytest.mark.parametrize("feedback", ["ef21", "diana(rate=0.5)"])
def test_the_server_estimates_the_mean(feedback: str, memory: str) -> None:
    tally = Tally()
    settings = {"front_end": "Compressed", "strategy": "FedAvg", "num_rounds": 5}
    apps = draw_apps(feedback=feedback, memory=memory, **settings)
    check_sample(partial(check_app, tally=tally), apps, 14, f"{feedback}/{memory}")
    assert tally.checks["one mean"]["estimate"]


@pytest.mark.ci_sample(4)
@pytest.mark.parametrize("rule", APPS_BY_RULE)
def test_a_sample_reaches_the_rule_and_has_all_properties(rule: str) -> None:
    tally = Tally()
    count = 14 if rule in ("harmful-rule", "from-zero") else 6  # few apps reach these
    check_sample(partial(check_app, tally=tally), APPS_BY_RULE[rule], count, rule)
    assert tally.reasons[rule]


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("label", APPS_BY_CHECK)
def test_a_sample_tries_the_guarantee_and_has_all_properties(label: str) -> None:
    tally = Tally()
    check_sample(partial(check_app, tally=tally), APPS_BY_CHECK[label], 7, label)
    assert any(counts[label] for counts in tally.checks.values())


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("name", APPS_OUT_OF_STEP)
def test_clients_that_are_out_of_step_have_all_properties(name: str) -> None:
    tally = Tally()
    check_sample(partial(check_app, tally=tally), APPS_OUT_OF_STEP[name], 6, name)
    assert tally.checks["every client"]


@pytest.mark.ci_sample(6)
@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize("label", FLEET_CHOICES)
def test_fleets_that_change_have_all_properties(label: str, front_end: str) -> None:
    tally = Tally()
    apps = draw_ordinary_apps(front_end=[front_end], **FLEET_CHOICES[label])
    check_sample(partial(check_app, tally=tally), apps, 2, f"{label}/{front_end}")
    assert any(counts[label] for counts in tally.checks.values())


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_large_fleet_has_all_properties(front_end: str) -> None:
    tally = Tally()
    apps = draw_ordinary_apps(front_end=[front_end], **LARGE_FLEET_CHOICES)
    check_sample(partial(check_app, tally=tally), apps, 1, front_end)
    assert tally.checks["quiet rounds are cheap"]["large fleet"]


def test_a_loop_with_a_silent_client_has_all_properties() -> None:
    tally = Tally()
    check_sample(partial(check_app, tally=tally), APPS_WITH_SILENT_CLIENT, 1, "silent")
    assert tally.checks["quiet rounds are cheap"]


@pytest.mark.slow
def test_late_clients_have_all_properties() -> None:
    tally = Tally()
    check_sample(partial(check_app, tally=tally), draw_late_apps(), 20, "late")
    assert len(tally.checks["late clients catch up"]) == 3


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("kind", TROUBLES)
def test_apps_recover_from_their_own_troubles(kind: str) -> None:
    tally = Tally()
    check_sample(partial(check_app, tally=tally), draw_troubled_apps(kind), 4, kind)
    assert tally.checks["recovery"]["savings"]


def test_an_update_that_could_overflow_reaches_its_rule() -> None:
    mishaps = Mishap("huge update", 2, 0), Mishap("huge update", 2, 1)
    app = App((ArraySpec((72, 64)),), num_rounds=2, mishaps=mishaps, seed=2)
    record = observe_app(app)
    assert "huge" in {row["reason"] for row in record.ledger.arrays()}


def test_the_inserted_faults_still_fit_the_code() -> None:
    for fault in FAULTS:
        assert fault["new"] in insert_fault(fault)


def test_every_array_rule_has_a_sample() -> None:
    rules = list(Reason)
    array_rules = rules[: rules.index(Reason.DEFAULT) + 1]
    # No generated server appends arrays to its model; tests/legacy/test_arrays.py does.
    # None adds replies up; tests/scenarios/arrays/test_rescaled_replies.py does.
    assert {*APPS_BY_RULE, "huge", "appended", "rescaled"} == set(map(str, array_rules))
