"""What clears a setting, and what its verdict says, on curves with chosen values."""

import re

import numpy as np
import pytest
from matplotlib import image
from matplotlib.colors import to_rgb
from matplotlib.figure import Figure

from fl_lowrank.compare import Comparison
from fl_lowrank.compare.record import PLAIN, Call, RunRecord


def create_runs(seeds, size):
    return [
        RunRecord(
            [Call(round_, 0, "train", size, size) for round_ in (1, 2)],
            {name: dict(enumerate(map(float, x), 1)) for name, x in curves.items()},
            {"mod": 0, "server": 0},
            checksum=seed,
        )
        for seed, curves in enumerate(seeds)
    ]


def compare(plain, compressed, **options):
    """Compare two lists, which hold the curves of each seed."""
    runs = {PLAIN: create_runs(plain, 50_000), "default": create_runs(compressed, 1000)}
    settings = {"default": {"preset": "default"}}
    return Comparison(1, settings, runs=runs, control_runs=runs[PLAIN], **options)


def judge(metric, old, new, seeds=3, **options):
    comparison = compare([{metric: old}] * seeds, [{metric: new}] * seeds, **options)
    return comparison.verdicts["default"]


def test_a_sentence_has_the_saving_the_main_metric_and_any_measurable_loss():
    plain = {"evaluate accuracy": [0.5, 0.9], "train train_loss": [2, 1]}
    compressed = [
        {"evaluate accuracy": [0.5, last], "train train_loss": [2, 1.011]}
        for last in (0.897, 0.899, 0.901)
    ]
    verdict = compare([plain] * 3, compressed).verdicts["default"]
    assert verdict.kind == "worse"
    assert verdict.sentence == (
        "default: 50x less traffic. Accuracy is 0.1 points lower, within the noise "
        "(±0.5 points). The training loss is 1.1% higher."
    )


def test_a_difference_far_below_the_printed_precision_is_none():
    plain = [{"evaluate accuracy": [0.5, 0.9]}] * 3
    compressed = [{"evaluate accuracy": [0.5, 0.9 - k * 5e-9]} for k in (1, 2, 3)]
    comparison = compare(plain, compressed)
    assert "Accuracy is the same with every seed." in str(comparison)
    assert "e-0" not in str(comparison)
    (violation,) = compare(
        plain, compressed, tolerances={"accuracy": 0}
    ).list_violations()
    assert "differs by -1e-06 points" in violation


def test_the_papers_table_has_the_interval_of_the_verdict():
    """The differences are -1, -2 and -3, and t is 4.30 for three seeds."""
    plain = [{"server perplexity": [90, 20 + k]} for k in (0, 2, 4)]
    compressed = [{"server perplexity": [90, 19 + k]} for k in (0, 1, 2)]
    _, _, *rows = compare(plain, compressed).format_table("markdown").splitlines()
    assert [[*map(float, re.findall(r"[-+]?\d+\.\d+", row))] for row in rows[:2]] == [
        [22, 2, 0.1, 0.1],
        [20, 1, -2, -4.48, 0.48, 0.002, 0.002],
    ]


@pytest.mark.parametrize(
    ("metric", "last", "tolerances", "matters"),
    [
        ("server loss", 1.009, {}, False),
        ("server loss", 1.011, {}, True),
        ("train loss", 1.049, {}, False),
        ("train loss", 1.051, {}, True),
        ("train val_loss", 1.011, {}, True),
        ("server loss", 1.2, {"loss": 0.3}, False),
        ("train loss", 1.002, {"loss": 0.001}, True),
    ],
)
def test_only_a_loss_that_matters_is_called_worse(metric, last, tolerances, matters):
    verdict = judge(metric, [2, 1], [2, last], tolerances=tolerances)
    assert verdict.kind == "worse"
    assert ("worse" in verdict.sentence) == matters
    assert ("try --presets precise" in verdict.sentence) == matters


@pytest.mark.parametrize(
    ("last", "advice"), [(1, "default instead"), (1.5, "--presets precise")]
)
def test_the_setting_to_try_has_done_no_harm(last, advice):
    comparison = compare([{"server loss": [2, 1]}], [{"server loss": [2, last]}])
    comparison.runs["compact"] = create_runs([{"server loss": [2, 2]}], 100)
    assert f"try {advice}" in comparison.verdicts["compact"].sentence


@pytest.mark.parametrize(
    ("metric", "old", "new", "words"),
    [
        ("server accuracy", 0.9, 0.899, "0.1 points lower"),
        ("server accuracy", 90, 89.9, "0.1 points lower"),
        ("server psnr", 30, 33, "10.0% higher"),
        ("server loss", 0, 0, "the same"),
        ("server loss", 0.3, 0.1 + 0.2, "the same"),
    ],
)
def test_one_run_gives_its_difference(metric, old, new, words):
    sentence = judge(metric, [0.5, old], [0.5, new], seeds=1).sentence
    assert "50x" in sentence
    assert words in sentence
    assert "one run" in sentence


@pytest.mark.parametrize(
    ("metric", "old", "new", "words"),
    [
        ("server accuracy", 0.9, 0.693, "20.7 points lower"),
        ("server reward", -10, -11, "10.0% lower"),
        ("server loss", 0.1, 0.4, "300.0% higher"),
        ("server loss", 0, 0.2, "0.2 instead of 0"),
    ],
)
def test_a_clear_loss_is_the_first_sentence(metric, old, new, words):
    sentence = judge(metric, [0.5, old], [0.5, new], seeds=1).sentence
    assert sentence.index("worse") < sentence.index(words) < sentence.index("50x")
    assert "one run" in sentence


def test_an_app_with_fixed_seeds_is_told_to_remove_them():
    comparison = compare(*[[{"server loss": [2, 1]}] * 2] * 2)
    comparison.runs[PLAIN][1].checksum = 0
    assert "remove the app's fixed seeds" in comparison.verdicts["default"].sentence


@pytest.mark.parametrize(
    ("metric", "curve", "options", "is_cleared"),
    [
        ("train lr", [3, 2, 1], {}, False),
        ("train cost", [3, 2, 1], {"directions": {"cost": "lower"}}, True),
        ("train cost", [3, 2, 1], {"tolerances": {"cost": 0.1}}, True),
        ("server loss", [3, 1.5, 1.7, 1, 1.1], {}, True),
        ("server loss", [1, 2, 3], {}, False),
        ("server loss", [2, 1, 3, 1.5], {}, False),
        ("server loss", [1, 1 - 1e-7], {}, False),
        ("server loss", [1], {}, False),
    ],
)
def test_only_an_improving_quality_clears(metric, curve, options, is_cleared):
    kind = judge(metric, curve, curve, **options).kind
    assert kind == ("no visible loss" if is_cleared else "undecided")


@pytest.mark.parametrize("num_rounds", [2, 3, 10, 100])
def test_the_scatter_of_sampled_clients_rarely_passes_for_progress(num_rounds):
    kinds = []
    for curves in np.random.default_rng(0).normal(1.5, 0.2, (200, 3, num_rounds)):
        seeds = [{"train loss": curve} for curve in curves]
        kinds.append(compare(seeds, seeds).verdicts["default"].kind)
    assert kinds.count("no visible loss") <= 0.05 * len(kinds)


def test_a_declared_direction_tells_a_gain_from_a_loss():
    seeds = [[{"server net profit": [1, last]}] * 3 for last in (2, 3)]
    sentence = compare(*seeds).verdicts["default"].sentence
    assert "--direction 'net profit=higher'" in sentence
    assert "worse" not in sentence
    comparison = compare(*seeds, tolerances={"net profit": 0.1})
    comparison.directions["net profit"] = "higher"
    assert not comparison.list_violations()
    comparison.directions["server net profit"] = "lower"
    assert comparison.list_violations()


def test_a_constant_metric_has_no_row_or_plot_unless_a_setting_moves_it(tmp_path):
    plain = {"server loss": [0.3, 0.1 + 0.2], "server accuracy": [1, 1]}
    comparison = compare([plain], [plain | {"server accuracy": [0.5, 0.5]}])
    comparison.save(tmp_path)
    table = str(comparison).split("\n\n")[1]
    assert "server accuracy" in table
    assert "server loss" not in table
    assert "server loss" in comparison.effects[PLAIN].metrics
    for pattern in "*.png", "*.pdf":
        assert [path.stem for path in tmp_path.glob(pattern)] == ["server-accuracy"]


@pytest.mark.parametrize("curve", [pytest.param([1], id="one round"), [2, 1]])
def test_equal_curves_are_visible_at_whole_rounds(curve, tmp_path, monkeypatch):
    figures = []

    def save(figure, *args, savefig=Figure.savefig, **kwargs):
        figures.append(figure)
        savefig(figure, *args, **kwargs)

    monkeypatch.setattr(Figure, "savefig", save)
    compare(*[[{"server loss": curve}]] * 2).save(tmp_path)
    assert all(tick == round(tick) for tick in figures[0].axes[0].get_xticks())
    # Without the frame and the labels, which are as black as the baseline.
    box = figures[0].axes[0].get_position().padded(-0.005)
    picture = image.imread(tmp_path / "server-loss.png")[::-1, :, :3]
    (left, bottom), (right, top) = (box.get_points() * picture.shape[1::-1]).astype(int)
    panel = picture[bottom:top, left:right]
    colors = {to_rgb(line.get_color()) for line in figures[0].legends[0].get_lines()}
    assert len(colors) == 3
    assert len({line.get_linewidth() for line in figures[0].axes[0].lines}) == 1
    for color in colors:
        assert np.isclose(panel, color, atol=0.01).all(axis=2).sum() > 10


@pytest.mark.parametrize("name", ["dice_ce", "bce_dice", "dice_focal", "l1_ssim"])
def test_a_name_that_suggests_both_directions_has_none(name):
    curves = ([{f"server {name}": [1, last]}] * 3 for last in (0.3, 0.9))
    assert compare(*curves, tolerances={name: 0.01}).list_violations()


def test_a_sentence_names_the_largest_loss_and_a_large_unknown_change():
    changes = {"auroc": 0.011, "f1": -0.009, "precision": -0.037, "accuarcy": -0.03}
    plain = {f"evaluate {name}": [0.4, 0.8] for name in changes}
    ours = {f"evaluate {name}": [0.4, 0.8 + gap] for name, gap in changes.items()}
    verdict = compare([plain], [ours]).verdicts["default"]
    assert verdict.kind == "undecided"
    assert "The precision is 3.7 points lower. The accuarcy is 3." in verdict.sentence
    assert "f1" not in verdict.sentence


def test_the_report_gives_the_ratio_on_the_network_only_if_it_is_much_lower():
    comparison = compare(*[[{"server accuracy": [0.5, 0.9]}]] * 2)
    # (100,000 + 11,000) / (2,000 + 11,000)
    assert "8.5x less traffic with default" in " ".join(str(comparison).split())
    for run in (*comparison.runs[PLAIN], *comparison.runs["default"]):
        for call in run.calls:
            call.overhead = 400
    assert "overhead" not in str(comparison)


@pytest.mark.parametrize(
    ("metric", "curve", "last", "kind"),
    [
        ("server recall", [6 / 16, 12 / 16], 11 / 16, "undecided"),
        ("server recall", [25, 100], 75, "undecided"),
        ("server f1", [0.31, 0.857], 0.8, "undecided"),
        ("server error", [10 / 16, 1 / 16], 2 / 16, "undecided"),
        ("server error", [10, 1], 2, "undecided"),
        ("server recall", [6 / 16, 12 / 16], 4 / 16, "worse"),
        ("server recall", [0, 1], 0, "worse"),
        ("server error", [10 / 16, 1 / 16], 9 / 16, "worse"),
    ],
)
def test_a_control_that_has_not_moved_proves_only_a_collapse(metric, curve, last, kind):
    verdict = judge(metric, curve, [curve[0], last], seeds=1)
    assert verdict.kind == kind
    assert ("--seeds 3" in verdict.sentence) == (kind == "undecided")


@pytest.mark.parametrize(
    ("old", "new", "cell"),
    [
        ([0.5, 0.9], [0.5, 0.8], "90.00%"),
        ([-900, -173.98], [-900, -180], "-174.0"),
        ([-0.5, 0.9], [-0.5, 0.8], "0.9000"),
        ([0.5, 0.9], [0.5, -173.98], "0.9000"),
        ([50, 90], [50, 80], "90.00"),
    ],
)
def test_only_values_between_0_and_1_are_percentages(old, new, cell):
    comparison = compare([{"server r2": old}], [{"server r2": new}])
    (line,) = (x for x in str(comparison).splitlines() if x.startswith("server r2"))
    assert line.split()[2] == cell
    assert ("r2 (%)" in comparison.format_table("markdown")) == cell.endswith("%")


@pytest.mark.parametrize("form", ["markdown", "latex"])
def test_the_papers_table_names_a_loss_in_another_metric(form):
    plain = {"server accuracy": [0.5, 0.9], "server loss": [2, 1]}
    comparison = compare([plain] * 3, [plain | {"server loss": [2, 1.137]}] * 3)
    table = comparison.format_table(form).replace("\\%", "%")
    assert "+0.00" in table
    assert re.search(r"worse.*loss.*13\.7% higher", table)
    comparison.metric = "loss"
    assert "+0.137" in comparison.format_table(form)
