"""Verdicts, tolerances and the report, on runs with chosen values."""

import json
import math

import pytest

from fl_lowrank.compare import Comparison
from fl_lowrank.compare.record import PLAIN, Call, RunRecord

METRIC = "server accuracy"


def create_runs(gaps):
    return [
        RunRecord(
            [Call(round_, 0, "train", 9000, 9000) for round_ in (1, 2)],
            {METRIC: {0: 0.1, 1: 0.8, 2: 0.8 + gap}},
            {"mod": 0, "server": 0},
            checksum=seed,
        )
        for seed, gap in enumerate(gaps)
    ]


def compare(gaps, control=(), **tolerances):
    return Comparison(
        1,
        {"x": {"uplink": "x"}},
        tolerances=tolerances,
        runs={PLAIN: create_runs([0] * len(gaps)), "x": create_runs(gaps)},
        control_runs=create_runs(control),
    )


@pytest.mark.parametrize(
    ("gaps", "control", "kind", "words"),
    [
        ([0], [0], "undecided", "--seeds 3"),
        ([-0.5], [0.001], "worse", "50.0 points lower"),
        ([-0.5], [0.1], "undecided", "--seeds 3"),
        ([-0.01, 0, 0.01], [], "no visible loss", "±2.5 points"),  # 4.3 * 0.01 / √3
        ([-0.02, -0.021, -0.022], [0, 0, 0], "worse", "2.1 points lower"),
        ([-0.02, -0.021, -0.022], [-0.1, 0, 0.1], "undecided", "--seeds 90"),
        ([-0.3, -0.31, -0.32], [-0.3, -0.31, -0.32], "worse", "31.0 points lower"),
        ([0, 0, -0.7], [0, 0, 0], "undecided", "--seeds 15"),
        ([0, 0, math.nan], [], "worse", "not finite"),
        ([-1e-8] * 3, [], "no visible loss", "is the same"),
        ([-1e-4] * 3, [], "no visible loss", "0.01 points lower"),
    ],
)
def test_harm_is_told_from_noise(gaps, control, kind, words):
    comparison = compare(gaps, control)
    assert comparison.verdicts["x"].kind == kind
    assert words in str(comparison).splitlines()[-1]


def test_an_app_that_does_not_learn_clears_nothing():
    comparison = compare([0, 0, 0])
    comparison.runs[PLAIN][0].reported[METRIC][0] = 0.8
    assert comparison.verdicts["x"].kind == "undecided"


@pytest.mark.parametrize("gaps", [[0], [0, 0, 0]])
@pytest.mark.parametrize("first", [0.1, 0.8 - 1e-6, 0.8, 0.9])
def test_any_number_of_seeds_shows_that_plain_flower_has_not_learned(gaps, first):
    comparison = compare(gaps)
    for run in comparison.runs[PLAIN]:
        run.reported[METRIC][0] = first
    sentence = comparison.verdicts["x"].sentence
    assert ("Plain Flower itself improves no metric" in sentence) == (first > 0.1)


def test_a_large_loss_in_one_run_does_not_hide_plain_flowers_progress():
    assert "improves no metric" not in compare([-0.6]).verdicts["x"].sentence


def test_a_violation_says_whether_noise_explains_it():
    assert "can explain" in compare([-0.1, 0.05], accuracy=0.01).list_violations()[0]
    assert "more than noise" in compare([-0.1] * 2, accuracy=0.01).list_violations()[0]


def test_the_control_violates_nothing():
    comparison = compare([0, 0], [-0.5, -0.5], accuracy=0.01)
    comparison.control_runs[1].error = "overflow"
    result = json.loads(comparison.to_json())
    assert result["violations"] == []
    assert list(result["effects"]) == [PLAIN, "x"]
    assert result["control"]["differences"][METRIC]["mean"] == -0.5


def test_a_fixed_seed_counts_once():
    comparison = compare([0, 0])
    comparison.runs[PLAIN][1].checksum = 0
    assert comparison.effects["x"].differences[METRIC].standard_error is None
    assert comparison.verdicts["x"].kind == "undecided"
    assert "fixes its own seeds" in str(comparison)


@pytest.mark.parametrize(
    ("column", "curve", "words"),
    [(PLAIN, {0: 0.1}, "only reported before"), ("x", {1: 0.8}, "missing in round 2")],
)
def test_what_is_not_measured_does_not_pass(column, curve, words):
    comparison = compare([0, 0], accuracy=0.01)
    comparison.runs[column][0].reported[METRIC] = curve
    assert words in comparison.list_violations()[0]
    assert comparison.verdicts["x"].kind == "undecided"


def test_a_reply_is_lost_unless_its_request_is_answered_later():
    comparison = compare([0, 0], accuracy=0.01)
    calls = comparison.runs["x"][0].calls
    calls[-1].failure = "refused"
    assert "loses 1 of the replies" in comparison.list_violations()[0]
    assert comparison.verdicts["x"].kind == "worse"
    calls.append(Call(2, 0, "train"))
    assert not comparison.list_violations()


def test_failures_of_plain_flower_are_the_first_line():
    comparison = compare([0], accuracy=0.01)
    for (run,) in comparison.runs.values():
        run.calls[0].failure = "no data"
    assert str(comparison).startswith("1 of 2 replies failed with plain Flower")
    assert not comparison.list_violations()


def test_the_table_has_what_has_moved_or_has_a_tolerance():
    comparison = compare([-0.1], steps=1)
    for (run,) in comparison.runs.values():
        run.report("server", 2, {f"acc_{i}": 1 for i in range(20)} | {"steps": 5})
    table = str(comparison).split("\n\n")[1]
    assert METRIC in table
    assert "server steps" in table


@pytest.mark.parametrize(
    ("recalls", "words"),
    [
        pytest.param([0.7, 0.7, 0.7], "recall is 10.0 points lower", id="worse"),
        pytest.param([0.7, 0.8, 0.9], "points in the recall", id="noisy"),
        pytest.param([None] * 3, "recall", id="missing"),
    ],
)
def test_the_table_has_the_metrics_that_a_verdict_cites(recalls, words):
    comparison = compare([0, 0, 0])
    pairs = comparison.list_pairs("x")
    for (plain, run), recall in zip(pairs, recalls, strict=True):
        plain.report("server", 2, {f"loss_{i}": 1 for i in range(10)} | {"recall": 0.8})
        run.report("server", 2, {f"loss_{i}": 0.1 for i in range(10)})  # large gains
        if recall is not None:
            run.report("server", 2, {"recall": recall})
    sentence = comparison.verdicts["x"].sentence
    assert "Accuracy" in sentence
    assert words in sentence
    table = str(comparison).split("\n\n")[1]
    assert METRIC in table
    assert "server recall" in table


def test_each_metric_gets_a_plot_whatever_its_name(tmp_path):
    comparison = compare([0])
    for (run,) in comparison.runs.values():
        run.reported.clear()
        run.report("server", 2, {"a_$_b_$": 1, "a_/_b_\n": math.nan})
    comparison.save(tmp_path)
    assert len(list(tmp_path.glob("*.png"))) == 2
    assert r"a_/_b_\n" in str(comparison)
