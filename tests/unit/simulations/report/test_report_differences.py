"""Paired differences, rare classes, ``summary.csv`` and the trade-off figure."""

from pathlib import Path

import pytest

from simulations.experiments import EXPERIMENTS
from simulations.storage.results import RunFolder
from tests.support.reports import PLAIN, report, write_row


def test_differences_pair_the_common_seeds(tmp_path, figures):
    write_row(tmp_path, "lossy", {2: 0.49, 3: 0.1, 10: 0.87}, uplink="sign()")
    write_row(tmp_path, "plain", {1: 0.2, 2: 0.5, 10: 0.9}, uplink=PLAIN)
    write_row(tmp_path, "single", {1: 0.25})
    write_row(tmp_path, "unpaired", {7: 0.25})
    write_row(tmp_path, "shorter", {1: 0.25}, rounds=1)
    text, rows = report(tmp_path)
    assert "lossy -2.00 ± 1.00 2 single +5.00 1 unpaired - 0 shorter - 0" in text
    lossy = rows["lossy"]
    assert lossy["accuracy_difference_points"] == pytest.approx(-2)
    assert lossy["accuracy_difference_points_stderr"] == pytest.approx(1)
    assert (lossy["uplink"], lossy["uplink_bytes"]) == ("sign()", 200)
    assert lossy["balanced_accuracy"] == ""


def test_accuracy_is_printed_in_percent_and_stored_as_a_share(tmp_path, figures):
    write_row(tmp_path, "run", {0: 0.8, 1: 0.9})
    text, rows = report(tmp_path)
    assert "run 85.00 ± 7.07% 85.00% " in text
    assert rows["run"]["accuracy"] == pytest.approx(0.85)


def test_each_row_has_the_baseline_with_its_other_settings(tmp_path, figures):
    write_row(tmp_path, "down", {0: 0.47}, uplink=PLAIN, downlink="sign()")
    write_row(tmp_path, "slow plain", {0: 0.5}, uplink=PLAIN)
    write_row(tmp_path, "fast plain", {0: 0.8}, uplink=PLAIN, lr=1.0)
    write_row(tmp_path, "slow", {0: 0.49})
    write_row(tmp_path, "fast", {0: 0.82}, lr=1.0)
    text, _ = report(tmp_path)
    assert "down -3.00 1 downlink sign() slow -1.00 1 fast +2.00 1" in text


def test_language_models_differ_in_loss(tmp_path, figures):
    write_row(tmp_path, "lossy", {0: 0.4}, dataset="dialogues")
    assert "Difference" not in report(tmp_path)[0]
    write_row(tmp_path, "plain", {0: 0.5}, dataset="dialogues", uplink=PLAIN)
    assert "lossy +0.1000 1" in report(tmp_path)[0]


@pytest.mark.parametrize(
    ("counts", "is_shown"),
    [((30, 10, 0), False), pytest.param((31, 10, 0), True, id="unequal"), ((), False)],
)
def test_unequal_classes_show_balanced_accuracy(counts, is_shown, tmp_path, figures):
    write_row(tmp_path, "run", {0: 0.9}, counts=counts)
    text, _ = report(tmp_path)
    assert ("run 45.00% 50.00%" in text) == is_shown
    assert ("90.0% (balanced: 45.0%)" in text) == is_shown
    assert "largest class" not in text


@pytest.mark.parametrize(
    ("strategy", "rates"),
    [
        ("fedavg", "--lr 0.5"),
        ("fedadam", "--lr 0.5, --server-lr 1"),
        ("mine.py:Mine", "--lr 0.5"),
    ],
)
def test_a_run_that_fails_to_learn_names_its_rates(strategy, rates, tmp_path, figures):
    write_row(tmp_path, "run", {0: 0.9}, counts=(9, 1), strategy=strategy, lr=0.5)
    text, _ = report(tmp_path)
    assert f"may not suit the task: {rates}." in text
    assert "too few rounds: --num-rounds 2." in text


def test_a_target_that_the_initial_model_meets_is_omitted(tmp_path, figures):
    write_row(tmp_path, "high", {0: 0.07})
    text, rows = report(tmp_path)
    assert "to 5%" not in text
    assert rows["high"]["rounds_to_target"] == 0
    write_row(tmp_path, "low", {0: 0.02})
    text, _ = report(tmp_path)
    assert "to 5%" in text
    assert "high 7.00% 7.00% - " in text
    assert "low 2.00% 2.00% never " in text


def test_rounds_of_an_older_release_do_not_count_as_zero(tmp_path, figures):
    write_row(tmp_path, "run", {0: 0.9}, counts=(9, 1), rounds=4)
    folder = RunFolder(tmp_path / "run" / "seed-0")
    rounds = folder.read_rounds()
    del rounds[3]["balanced_accuracy"]
    folder.write_rounds(rounds)
    assert report(tmp_path)[1]["run"]["balanced_accuracy"] == ""


def test_a_note_names_runs_that_do_not_beat_the_largest_class(tmp_path, figures):
    write_row(tmp_path, "stuck", {0: 0.99000001}, counts=(990, 10))
    write_row(tmp_path, "better", {0: 0.991}, counts=(990, 10))
    write_row(tmp_path, "mixed", {0: 0.99, 1: 1.0}, counts=(990, 10))
    note = "99.00% accuracy. These runs end no higher: stuck; mixed (1 of 2 seeds)."
    assert note in report(tmp_path)[0]


def test_users_text_stays_text(tmp_path):
    formulas, other = ["=1+1", "+a", "-b", "@c", " =d"], 'e;=1,"ü" $^$ [/b]'
    for name in *formulas, other:
        write_row(tmp_path, name, {0: 0.5}, model="=f:Net")
    _, rows = report(tmp_path)
    assert list(rows) == [*(f"'{name}" for name in formulas), other]
    assert rows[other]["model"] == "'=f:Net"


@pytest.mark.parametrize("step", [1, -1])
def test_the_baseline_and_the_default_keep_their_colors(step, tmp_path, figures):
    uplinks = [PLAIN, "auto", *(f"svd(rank={rank})" for rank in range(1, 6))]
    for uplink in uplinks[::step]:
        write_row(tmp_path, uplink, {0: 0.5}, uplink=uplink, rounds=30)
    report(tmp_path)
    lines, names = figures["plot.png"].axes[0].get_legend_handles_labels()
    colors = {name: x.get_color() for name, x in zip(names, lines, strict=False)}
    assert (colors[PLAIN], colors["auto"]) == ("black", "tab:red")
    assert len(set(colors.values())) == len(uplinks)


@pytest.mark.parametrize(
    ("counts", "scale"), [((), 1), pytest.param((9, 1), 0.5, id="unequal")]
)
def test_the_tradeoff_has_one_line_per_family(counts, scale, tmp_path, figures):
    for i, run in enumerate(EXPERIMENTS["tradeoff"].runs({}, None)):
        more = {"size": (i + 1) * 500_000, "uplink": run.settings.uplink}
        write_row(tmp_path, run.setting, {0: 0.9 - i / 100}, counts=counts, **more)
    report(tmp_path)
    stems = "plot", "traffic", "uplink", "tradeoff"
    assert set(figures) == {f"{x}.{suffix}" for x in stems for suffix in ("png", "pdf")}
    lines, names = figures["tradeoff.png"].axes[0].get_legend_handles_labels()
    metric = "balanced accuracy 45.0%" if counts else "test accuracy 90.0%"
    assert names[0] == f"uncompressed ({metric}, 1.00 MB)"
    assert figures["tradeoff.png"].get_suptitle().startswith("digits, digits-cnn, ")
    assert names[1:] == [
        "presets",
        "low-rank",
        "sparse dithering",
        "importance",
        "top-k",
    ]
    assert list(lines[2].get_xdata()) == [5, 6, 7]
    assert lines[2].get_ydata() / scale == pytest.approx([-4, -5, -6])


@pytest.mark.parametrize(
    ("experiment", "stems"),
    [("families", set()), ("tradeoff", {"tradeoff"})],
)
def test_each_repeated_value_gets_a_panel(experiment, stems, tmp_path, figures):
    for run in EXPERIMENTS[experiment].comparing({"lr": [0.1, 0.2]}).runs({}, None):
        write_row(tmp_path, run.setting, {0: 0.5}, **run.settings.to_run_config())
    report(tmp_path)
    assert {Path(name).stem for name in figures} == {
        "plot",
        "traffic",
        "uplink",
        *stems,
    }
    for stem in stems:
        titles = [axes.get_title() for axes in figures[f"{stem}.png"].axes]
        assert [title.partition(";")[0] for title in titles] == ["lr=0.1", "lr=0.2"]
