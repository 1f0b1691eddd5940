"""The report leads to a decision: units, seeds, first values and fitting advice."""

import re
from fnmatch import filter as select_matching

import pytest

from fl_lowrank.compare import Comparison
from fl_lowrank.compare.judging.direction import find_direction, is_about_machine
from fl_lowrank.compare.record import PLAIN, Call, RunRecord
from fl_lowrank.plan.rules import Reason

ACCURACY, LOSS = "server accuracy", "server loss"
SIZES = {PLAIN: 50_000, "default": 10_000, "compact": 6000}


def compare(plain, **settings):
    """Compare presets; each argument has one dict of curves per seed, from round 0."""
    runs = {
        name: [
            RunRecord(
                [Call(x, 0, "train", SIZES[name], SIZES[name]) for x in range(1, 9)],
                {name: {0: first, 8: last} for name, (first, last) in curves.items()},
                {"mod": 0, "server": 0},
                checksum=seed,
            )
            for seed, curves in enumerate(seeds)
        ]
        for name, seeds in {PLAIN: plain, **settings}.items()
    }
    presets = {name: {"preset": name} for name in settings}
    return Comparison(1, presets, runs=runs, control_runs=runs[PLAIN])


def vary(accuracies, losses=None):
    """Return curves with the given changes of an accuracy of 0.8 and a loss of 0.5."""
    seeds = [{ACCURACY: (0.1, 0.8 + gap)} for gap in accuracies]
    for curves, gap in zip(seeds, losses or (), strict=False):
        curves[LOSS] = 2.0, 0.5 + gap
    return seeds


def read_table(comparison):
    lines = str(comparison).split("\n\n")[1].splitlines()
    return [re.split(r" {3,}", line.strip()) for line in lines]


def add_arrays(comparison, names):
    rule = Reason.DEFAULT.rule
    row = {"direction": "up", "mode": rule.mode, "reason": rule.code}
    row |= {"explanation": rule.message, "setting": rule.setting, "bytes_dense": 9000}
    for name in comparison.settings:
        rows = [row | {"array": x, "bytes": 2000 - i} for i, x in enumerate(names)]
        comparison.runs[name][0].arrays = rows


def test_the_table_and_the_verdict_have_the_same_units_and_intervals():
    ours = vary([-0.02, -0.01, 0], [0.015, 0.02, 0.025])
    comparison = compare(vary([0] * 3, [0] * 3), default=ours)
    assert [row[:3] for row in read_table(comparison)[1:5]] == [
        [ACCURACY, "80.00%", "-1.0 ± 2.5 points"],  # 4.3 * 0.01 / √3
        ["before training", "10.00%"],
        [LOSS, "0.5000", "+4.0 ± 2.5%"],
        ["before training", "2.000"],
    ]
    sentence = comparison.verdicts["default"].sentence
    assert "the loss is 4.0% higher, beyond the noise (±2.5%)" in sentence
    assert "1.0 points lower, within the noise (±2.5 points)" in sentence
    comparison.tolerances["accuracy"] = 0.005
    assert comparison.list_violations() == [
        f"default: {ACCURACY} differs by -1.0 points, which exceeds the tolerance of "
        "0.5 points. The noise of ±2.5 points can explain that."
    ]


@pytest.mark.parametrize(
    ("rounds", "label"), [((1, 8), "round 1"), ((2, 8), None), ((1,), None)]
)
def test_only_a_value_from_the_start_has_a_row(rounds, label):
    comparison = compare(vary([0]), default=vary([0]))
    for (run,) in comparison.runs.values():
        run.reported[ACCURACY] = {x: x / 10 for x in rounds}
    row = read_table(comparison)[2]
    assert row == [label, "10.00%"] if label else row[0] == "uplink"


@pytest.mark.parametrize(
    ("mean", "count", "kind"), [(0, 5, "no visible loss"), (-0.035, 6, "worse")]
)
def test_the_estimated_seeds_decide_and_fewer_do_not(mean, count, kind):
    def judge(num_seeds):  # the differences have a standard deviation of 0.03
        size = 0.03 * ((num_seeds - 1) / 2) ** 0.5
        gaps = [mean - size, mean + size] + [mean] * (num_seeds - 2)
        return compare(vary([0] * num_seeds), default=vary(gaps)).verdicts["default"]

    assert judge(3).sentence.endswith(
        f"About {count} seeds would decide it: --seeds {count}"
    )
    assert judge(count - 1).kind == "undecided"
    assert judge(count).kind == kind


def test_no_seeds_are_asked_for_if_they_cannot_decide():
    comparison = compare(vary([0] * 3), default=vary([-0.1, 0, 0.1]))
    comparison.tolerances["accuracy"] = 0.001
    sentence = comparison.verdicts["default"].sentence
    assert "Even 1000 seeds would not decide" in sentence
    assert "--seeds" not in sentence


@pytest.mark.parametrize(("spread", "is_settled"), [(0.002, True), (0.05, False)])
def test_an_undecided_verdict_names_a_metric_that_is_settled(spread, is_settled):
    ours = vary([-0.05, 0, 0.05], [-spread, 0, spread])
    verdict = compare(vary([0] * 3, [0] * 3), default=ours).verdicts["default"]
    assert verdict.kind == "undecided"
    words = "the loss alone, the question is already settled: it is at most 1.0% worse"
    assert (words in verdict.sentence) == is_settled
    assert ("settled" in verdict.sentence) == is_settled


@pytest.mark.parametrize("seeds", [1, 3])
@pytest.mark.parametrize("last_loss", [0.7, 0.6])
@pytest.mark.parametrize("first_accuracy", [0.5, 0.51])
def test_an_accuracy_that_has_not_improved_is_not_called_the_same(
    seeds, last_loss, first_accuracy
):
    curves = [{ACCURACY: (first_accuracy, 0.5), LOSS: (0.7, last_loss)}] * seeds
    sentence = compare(curves, default=curves).verdicts["default"].sentence
    assert "ccuracy is the same" not in sentence
    if last_loss == 0.7:
        assert "is the same" not in sentence
        assert "cannot be judged" in sentence
        assert "--seeds" not in sentence
    else:
        assert re.search("stays at 50.00%|does not improve accuracy", sentence)


@pytest.mark.parametrize("has_control", [False, True])
def test_a_setting_that_loses_is_not_advised(has_control):
    comparison = compare(vary([0]), default=vary([-0.207]))
    add_arrays(comparison, ["weight"])
    if not has_control:
        comparison.control_runs = []
    report = str(comparison)
    rating = "worse" if has_control else "possibly worse"
    assert f"default: {rating} than plain Flower, since accuracy is 20.7" in report
    for words in (
        "Compressed(",
        "CompressionMod",
        "compact",
        "Costliest",
        "saves much",
    ):
        assert words not in report


def test_a_loss_like_that_of_the_control_is_no_alarm():
    comparison = compare(vary([0]), default=vary([-0.1]))
    comparison.control_runs = compare(vary([0.08])).runs[PLAIN]
    assert "worse" not in str(comparison)
    assert "Compressed(strategy)" in str(comparison)


@pytest.mark.parametrize("line", ["Compressed(strategy)", "CompressedGrid(grid)"])
def test_only_the_harmless_setting_gets_a_line(line):
    comparison = compare(vary([0]), default=vary([0]), compact=vary([-0.2]))
    comparison.runs[PLAIN][0].has_own_loop = "Grid" in line
    report = str(comparison)
    assert line in report
    assert 'preset="compact"' not in report


def test_a_preset_that_loses_does_not_lead_to_a_stronger_one():
    comparison = compare(vary([0]), default=vary([-0.2]), compact=vary([0]))
    assert "try --presets precise" in comparison.verdicts["default"].sentence


@pytest.mark.parametrize("presets", [["default"], ["default", "compact"], ["compact"]])
def test_compact_is_advised_only_if_it_was_not_measured(presets):
    comparison = compare(vary([0]), **{name: vary([0]) for name in presets})
    add_arrays(comparison, ["weight"])
    (table,) = (x for x in str(comparison).split("\n\n") if "Costliest" in x)
    table = " ".join(table.partition("\n")[2].split())
    assert ("compact sends fewer bytes" in table) == ("compact" not in presets)
    assert "spec string" not in table


def test_each_long_name_becomes_a_pattern_for_its_array():
    middle = "bert.encoder.layer.0.attention.self.query.projection.of.the.input"
    names = [f"{x}.{middle}.lora_{y}.weight" for x in ("text", "image") for y in "AB"]
    comparison = compare(vary([0]), default=vary([0]))
    for known in (names, names[:2]):
        add_arrays(comparison, known)
        shown = re.findall(r"uplink +'(.+?)'", str(comparison))
        assert [select_matching(known, x) for x in shown] == [[x] for x in known]
    assert shown == ["*.lora_A.weight", "*.lora_B.weight"]


def test_timers_get_no_row_and_no_verdict_unless_they_have_a_tolerance():
    plain = vary([0])[0] | {"train cpu_percent": (50, 50), "train fit_time": (1, 1)}
    ours = plain | {"train cpu_percent": (50, 99), "train fit_time": (1, 3)}
    comparison = compare([plain] * 3, default=[ours] * 3)
    assert not [row for row in read_table(comparison) if row[0].startswith("train")]
    assert comparison.verdicts["default"].kind == "no visible loss"
    assert "machine load: train cpu_percent, train fit_time" in str(comparison)
    comparison.tolerances["fit_time"] = 1
    assert "train fit_time" in [row[0] for row in read_table(comparison)]
    assert comparison.list_violations()


@pytest.mark.parametrize(
    ("name", "is_timer"),
    [
        ("train_runtime", True),
        ("eval_samples_per_second", True),
        ("gpuMemory", True),
        ("time_series_mae", False),
        ("survival_time", False),
        ("memory_accuracy", False),
    ],
)
def test_a_name_tells_a_timer(name, is_timer):
    assert is_about_machine(f"train {name}") == is_timer


@pytest.mark.parametrize(
    ("name", "direction"),
    [
        ("avg_episode_reward", 1),
        ("rollout/ep_rew_mean", 1),
        ("episodic_return", 1),
        ("eval/success_rate", 1),
        ("rollout/ep_len_mean", 0),
        ("attack_success_rate", 0),
        ("reward_std", 0),
    ],
)
def test_the_metrics_of_reinforcement_learning_have_directions(name, direction):
    assert find_direction(f"evaluate {name}") == direction
