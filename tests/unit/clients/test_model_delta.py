"""The plans of a reply's arrays: the reasons of docs/reference/reasons.md."""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pytest
from numpy.typing import NDArray

from fl_lowrank.clients.model_delta import plan_update
from fl_lowrank.errors import InputError
from fl_lowrank.flower.conversions import record_of_views
from fl_lowrank.flower.model import Model
from fl_lowrank.plan.facts import Patterns
from fl_lowrank.plan.findings import Finding
from fl_lowrank.plan.rules import ArrayPlan, Mode, Reason
from fl_lowrank.plan.uplink import TrainedArrays, UplinkPlanner, UplinkSettings
from fl_lowrank.wire.requests import TRAIN, Request
from tests.support.random_arrays import noise

REQUEST = Request(
    TRAIN,
    bytes(16),
    1,
    (1, 1),
    0,
    5,
    1.0,
    1e10,
    "*: topk(k=1)",
    "ef",
)
Arrays = Mapping[str, NDArray[np.generic]]
W = noise(0, (30, 20))
ONES = np.ones((30, 20), np.float32)
PRUNED = np.where(abs(W) < 0.3, 0, W)


def plan(
    sent: Arrays,
    trained: Arrays,
    request: Request = REQUEST,
    findings: dict[str, Finding] | None = None,
    control: Arrays | None = None,
) -> Mapping[str, ArrayPlan]:
    """Plan a reply; ``control`` is a second record, both sent and returned."""
    models = []
    for arrays in (sent, trained):
        records = {"arrays": record_of_views(arrays)}
        if control is not None:
            records["control"] = record_of_views(control)
        models.append(Model(records, *models))
    findings = {} if findings is None else findings
    result = plan_update(*models, request, findings)
    findings.update(result.planner.collect_findings())
    return result.plans


def reasons(*arguments: object, **options: object) -> dict[str, Reason]:
    return {name: p.reason for name, p in plan(*arguments, **options).items()}


@pytest.mark.parametrize(
    ("name", "sent", "trained", "mode", "reason"),
    [
        ("steps", np.arange(3), np.arange(3) + 1, "exact", "integer"),
        ("names", np.array(["a"]), np.array(["b"]), "exact", "opaque"),
        ("mask", *[np.triu(-np.inf * ONES, 1)] * 2, "exact", "infinite"),
        ("w", W, noise(1, (30, 10)), "exact", "reshaped"),
        ("scaler.w", W, 0.9 * W, "exact", "listed"),
        ("head.w", W, 0.9 * W, "not sent", "personal"),
        ("ruled", ONES, np.triu(ONES), "compressed", "named"),
        ("norm.running_var", W, 0.9 * W, "exact", "statistic"),
        ("sum", None, W, "exact", "new"),
        ("w", ONES, np.triu(ONES), "exact", "few-values"),
        ("w", W, PRUNED, "compressed", "default"),
        ("w", W, W + noise(1, W.shape, 20.0), "lossless update", "masked"),
        ("ruled", W, W + noise(1, W.shape, 20.0), "compressed", "harmful-rule"),
        ("w", W, 0.9 * W, "compressed", "default"),
    ],
)
def test_the_first_rule_that_applies_decides(
    name: str, sent: np.ndarray | None, trained: np.ndarray, mode: str, reason: str
) -> None:
    codec, other = "ruled: f16(); *: topk(k=1)", noise(5, (40, 40))
    request = replace(REQUEST, codec=codec, exact=("scaler.*",), personal=("head.*",))
    before = {"other": other} if sent is None else {"other": other, name: sent}
    found = plan(before, {"other": 0.9 * other, name: trained}, request)
    assert found["other"] == ArrayPlan(Mode.COMPRESSED, Reason.DEFAULT, "other")
    assert (found[name].mode, found[name].reason) == (mode, reason)


def test_statistics_that_a_rule_names_are_compressed() -> None:
    rules = "*running_var: f16(); *: topk(k=1)"
    for chosen, reason in ((True, Reason.NAMED), (False, Reason.STATISTIC)):
        request = replace(REQUEST, codec=rules, compresses_statistics=chosen)
        found = reasons({"running_var": W}, {"running_var": 0.9 * W}, request)
        assert found == {"running_var": reason}


def test_a_second_copy_of_a_received_array_is_exact() -> None:
    sent = {"a": W, "b": noise(1, W.shape)}
    trained = {"a": 1.01 * sent["b"], "b": 1.01 * sent["b"]}
    assert reasons(sent, trained) == {"a": Reason.COPY, "b": Reason.DEFAULT}


def test_an_array_is_coded_against_its_source() -> None:
    sent = {"a": W, "b": noise(1, W.shape)}
    trained = {"a": 1.01 * sent["b"]}
    assert plan(sent, trained) == {"b": ArrayPlan(Mode.COMPRESSED, Reason.DEFAULT, "b")}
    request = replace(REQUEST, feedback="ef21")
    assert plan(sent, trained, request) == {"a": ArrayPlan(Mode.EXACT, Reason.COPY)}


def test_control_variates_are_lossless_while_they_are_zero() -> None:
    found = reasons({"w": W}, {"w": 0.9 * W}, control={"w": 0 * W, "b": ONES + W[::-1]})
    assert found == {
        "w": Reason.DEFAULT,
        "control/w": Reason.FROM_ZERO,
        "control/b": Reason.DEFAULT,
    }


def test_a_layer_that_the_client_replaces_is_exact_unless_it_diverges() -> None:
    findings = dict[str, Finding]()
    for turn in range(3):
        found = plan({"head": noise(turn, W.shape)}, {"head": W}, findings=findings)
    assert found == {"head": ArrayPlan(Mode.EXACT, Reason.RECOMPUTED)}
    with pytest.raises(InputError, match="'head' holds NaN"):
        plan({"head": noise(3, W.shape)}, {"head": np.nan * W}, findings=findings)


def test_deltas_are_compressed_as_such_where_the_server_adds_them() -> None:
    """A bias that starts at zero is ambiguous, so it is treated like the weights."""
    sent = {"w": W, "b": np.zeros(20, np.float32)}
    trained = {"w": noise(1, W.shape, 0.1), "b": noise(2, (20,), 0.1)}
    found = plan(sent, trained, replace(REQUEST, needs_individual_update=True))
    assert found == dict.fromkeys(sent, ArrayPlan(Mode.COMPRESSED, Reason.DELTA))
    assert reasons(sent, trained) == dict.fromkeys(sent, Reason.DEFAULT)


@pytest.mark.parametrize("returns_delta", [False, True])
def test_untrained_rows_get_no_update_if_the_strategy_sees_each_reply(
    returns_delta: bool,
) -> None:
    """Such a row is zero in a delta, and equal to the received row in weights."""
    is_trained = np.broadcast_to(np.arange(30)[:, None] >= 4, W.shape)
    delta = noise(1, W.shape, 0.01) * is_trained
    sent = Model({"arrays": record_of_views({"w": W})})
    returned = record_of_views({"w": delta if returns_delta else W + delta})
    request = replace(REQUEST, needs_individual_update=True)
    result = plan_update(sent, Model({"arrays": returned}, sent), request, {})
    assert result.planner.is_delta("w") == returns_delta
    np.testing.assert_array_equal(result.find_unchanged("w"), ~is_trained)


@pytest.mark.parametrize(
    ("name", "old", "new", "lost", "expected"),
    [
        ("variance", [1, 1], [0.1, 0.9], [0.3, 0], "one-sign"),
        ("variance", [1, 1], [0.1, 0.9], [0.04, 0.2], "default"),
        ("scale", [1, 1], [0.98, 1.03], [-0.02, 0.03], "default"),
        ("bias", [0, 0], [0.1, 0.2], [0.1, 0], "default"),
        ("clamped", [0, 1], [0, 0.1], [0.1, 0.3], "default"),
        ("weights", [1, 1], [-0.1, 0.9], [0.3, 0], "default"),
        ("ruled", [1, 1], [0.1, 0.9], [0.3, 0], "harmful-rule"),
        ("ruled", [1, 1], [0.1, 0.9], [0.05, 0], "named"),
    ],
)
def test_the_decoded_values_decide_whether_a_positive_array_is_encoded_again(
    name: str, old: list, new: list, lost: list, expected: str
) -> None:
    before, after = ({name: np.array(x, np.float32)} for x in (old, new))
    settings = UplinkSettings(Patterns(rules=("ruled", "*")))
    planner = UplinkPlanner(TrainedArrays(before, before, after, [name]), settings, {})
    planner.review(
        lambda _: after[name] - lost,
        lambda _: None,
        exceeds_error_limit=False,
        exceeds_plain_size=False,
    )
    assert planner.plans[name].reason == expected
    assert planner.collect_findings()[name].reason == expected


@pytest.mark.parametrize(
    ("reason", "evidence"),
    [
        (Reason.ONE_SIGN, ONES + 0.1 * W),
        (Reason.UNEVEN, W * 10 ** noise(1, W.shape, 1.5)),
    ],
)
def test_a_finding_lasts_as_long_as_its_evidence(
    reason: Reason, evidence: np.ndarray
) -> None:
    findings = {"v": Finding(0, reason)}
    for sent, expected in ((evidence, reason), (W, "default"), (evidence, "default")):
        last = {"v": Finding(0, findings["v"].reason)}
        assert reasons({"v": sent}, {"v": 0.9 * sent}, findings=last) == {"v": expected}
        findings = last
