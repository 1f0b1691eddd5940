"""A sweep over another setting: its columns, panels, colors and protocol."""

import json

import pytest

from fl_lowrank.simulations import load_results
from simulations.experiments import Experiment
from simulations.experiments.tradeoff import BASELINE
from simulations.report.colors import choose_colors
from simulations.report.equal_bytes import describe_misses, write_sizes_figure
from simulations.report.figures import write_figure, write_picture, write_traffic
from simulations.report.main import main
from simulations.report.protocol import describe_protocol
from simulations.report.rows import read_rows
from simulations.report.tradeoff import write_tradeoff
from simulations.storage.rows import write_facets
from tests.support.reports import PLAIN, report, write_fitted, write_row

TOPK = "topk(k=?)"


@pytest.fixture
def sweep(tmp_path):
    """Two methods at two sizes, with the accuracy 0.1 * size + 0.1 * alpha."""
    for alpha in (0.5, 1.0):
        name = f"{PLAIN}, alpha={alpha}"
        write_row(tmp_path, name, {0: 0.9}, size=10**5, uplink=PLAIN, alpha=alpha)
        for size in (2, 4):
            for method in (TOPK, "svd(rank=?)"):
                write_fitted(
                    tmp_path, method, size, {0: (size + alpha) / 10}, alpha=alpha
                )
    return tmp_path


def read_legend(figure):
    (legend,) = figure.legends
    pairs = zip(legend.get_texts(), legend.legend_handles, strict=True)
    return {text.get_text(): line.get_color() for text, line in pairs}


def read_varied_settings(protocol):
    return [" ".join(x.split()) for x in protocol.split("\n\n")[1].splitlines()]


@pytest.mark.parametrize(
    ("write", "per_value"), [(write_traffic, 1), (write_picture, 2), (write_figure, 4)]
)
def test_each_value_has_panels_in_the_figures_of_curves(
    write, per_value, sweep, figures
):
    write(sweep / "a.png", read_rows(sweep).own)
    titles = [axes.get_title() for axes in figures["a.png"].axes]
    assert titles == ["alpha=0.5"] * per_value + ["alpha=1.0"] * per_value
    last = figures["a.png"].axes[-1].lines
    assert [line.get_ydata()[-1] for line in last] == pytest.approx(
        [90, 30, 30, 50, 50]
    )
    assert len({line.get_linewidth() for line in last}) == 1


@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_a_comma_in_a_value_is_no_method(is_of_earlier_release, tmp_path):
    files = "/data/sales, 2024.csv", "/data/sales, 2025.csv"
    options = {"dataset": files, "uplink": ["sign()", "topk(k=2)"], "lr": [0.1, 0.2]}
    runs = Experiment(2).comparing(options).runs({}, None)
    for run in runs:
        write_row(tmp_path, run.setting, {0: 0.5}, **run.settings.to_run_config())
    if not is_of_earlier_release:
        write_facets(tmp_path, {run.row_folder: run.facets for run in runs})
    rows = read_rows(tmp_path).own
    assert rows[0].name == "dataset=/data/sales, 2024.csv, sign(), lr=0.1"
    assert rows[0].facets.method == "sign()"
    assert rows[0].facets.sweep == {"dataset": files[0], "lr": "0.1"}
    assert [row.facets for row in rows] == [run.facets for run in runs]


def test_each_value_has_a_panel_whose_lines_join_a_methods_sizes(sweep, figures):
    write_sizes_figure(sweep / "a.png", read_rows(sweep).own)
    panels = figures["a.pdf"].axes
    assert [x.get_title() for x in panels] == ["alpha=0.5", "alpha=1.0"]
    for axes, offset in zip(panels, (5, 10), strict=True):
        topk, svd, level = (x.get_xydata().ravel().tolist() for x in axes.lines[:3])
        assert topk == svd == pytest.approx([2, 20 + offset, 4, 40 + offset])
        assert level[1::2] == [90, 90]


def test_a_method_has_one_color_and_its_own_name_in_all_figures(sweep, figures):
    (sweep / "labels.json").write_text(json.dumps({TOPK: "Top-k", PLAIN: "Dense"}))
    rows = read_rows(sweep)
    assert not rows.warning
    write_sizes_figure(sweep / "a.png", rows.own)
    write_traffic(sweep / "b.png", rows.own)
    methods, curves = read_legend(figures["a.pdf"]), read_legend(figures["b.pdf"])
    assert list(methods) == ["Top-k", "svd(rank=?)", "Dense"]
    assert (len(set(methods.values())), len(curves)) == (3, 5)
    for name, color in curves.items():
        (method,) = (x for x in methods if x[:3] == name[:3])
        assert color == methods[method]


def test_a_family_of_the_tradeoff_has_one_color_in_all_figures(tmp_path, figures):
    write_row(tmp_path, BASELINE, {0: 0.9}, uplink=PLAIN)
    for spec in ("sign()", "randk(k=1)", "randk(k=2)"):
        write_row(tmp_path, spec, {0: 0.5}, uplink=spec)
    rows = read_rows(tmp_path).own
    write_tradeoff(tmp_path, rows)
    write_traffic(tmp_path / "a.png", rows)
    families = list(read_legend(figures["tradeoff.pdf"]).values())
    assert list(read_legend(figures["a.pdf"]).values()) == [*families, families[-1]]


def test_the_rows_of_a_single_method_differ_in_color(tmp_path):
    for lr in (0.1, 0.2):
        write_row(tmp_path, f"lr={lr}", {0: 0.5}, uplink="sign()", lr=lr)
    assert len(set(choose_colors(read_rows(tmp_path).own).values())) == 2


def test_the_table_has_methods_as_rows_and_values_as_columns(sweep, capsys):
    assert main([str(sweep), "--format", "markdown"]) == 0
    header, _, *lines = capsys.readouterr().out.splitlines()
    assert header.startswith(
        "| Setting | Test accuracy, alpha=0.5 (%) | vs. identity() (points) "
        "| Test accuracy, alpha=1.0 (%) | vs. identity() (points) | Message (kB) |"
    )
    assert len(lines) == 5
    assert lines[1].startswith(
        f"| {TOPK} for 2 kB | 25.00 | -65.00 | 30.00 | -60.00 | 2.00 |"
    )


def test_each_swept_setting_is_a_column_and_is_listed_once(tmp_path):
    for uplink in (PLAIN, "sign()"):
        for alpha in (0.5, 1.0):
            for size in (8, 32):
                name = f"{uplink}, alpha={alpha}, batch-size={size}"
                settings = {"uplink": uplink, "alpha": alpha, "batch-size": size}
                write_row(tmp_path, name, {0: 0.5}, **settings)
    values = [(x["alpha"], x["batch_size"]) for x in load_results(tmp_path)]
    assert values == [(0.5, 8), (0.5, 32), (1, 8), (1, 32)] * 2
    text = describe_protocol(read_rows(tmp_path).own)
    assert "(alpha 0.5," in text
    assert "(batch size 8," in text
    lines = ["alpha batch-size", "0.5 8", "0.5 32", "1 8", "1 32"]
    assert read_varied_settings(text) == lines


def test_the_protocol_names_values_that_change_a_sentence_or_are_in_none(tmp_path):
    for name in ("sgd", "adamw"):
        for norm in (1.0, 2.0):
            settings = {"optimizer": name, "max-norm": norm}
            write_row(
                tmp_path, f"optimizer={name}, max-norm={norm}", {0: 0.5}, **settings
            )
    text = describe_protocol(read_rows(tmp_path).own)
    lines = ["optimizer max-norm", "sgd 1", "sgd 2", "adamw 1", "adamw 2"]
    assert read_varied_settings(text) == lines


def test_unequal_downlinks_at_one_size_are_named(sweep):
    rows = read_rows(sweep).own
    for row in rows:
        row.runs[0][1]["bytes_down"] = 1000 * row.settings["alpha"]
    assert not list(describe_misses(sweep, rows))
    rows[1].runs[0][1]["bytes_down"] *= 1.5
    (note,) = describe_misses(sweep, rows)
    assert "downlink is 1.50 times another's" in note
    assert "--downlink" in note


def test_the_protocol_is_printed_only_for_a_comparison(tmp_path, figures):
    write_row(tmp_path, "sign()", {0: 0.5}, uplink="sign()", lr=0.3)
    assert "Protocol" not in report(tmp_path)[0]
    assert "learning rate 0.3" in (tmp_path / "protocol.txt").read_text()
    write_row(tmp_path, PLAIN, {0: 0.5}, uplink=PLAIN, lr=0.3)
    assert "Protocol: The model" in report(tmp_path)[0]
