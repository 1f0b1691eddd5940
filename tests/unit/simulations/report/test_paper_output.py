"""What a paper takes from a result folder: table, baseline, protocol and figures."""

import csv
import io
import json

import pandas as pd
import pytest

from fl_lowrank.compare.equal_bytes.fitting import RowFit
from fl_lowrank.simulations import load_results
from simulations.errors import SimulationError
from simulations.report.equal_bytes import describe_misses, write_sizes_figure
from simulations.report.figures import write_traffic
from simulations.report.main import main
from simulations.report.protocol import describe_protocol
from simulations.report.rows import read_rows
from simulations.storage.fits import write_fits
from tests.support.reports import PLAIN, write_fitted, write_row


@pytest.fixture
def two_rows(tmp_path):
    write_row(tmp_path, PLAIN, {0: 0.80, 1: 0.82, 2: 0.84}, size=10**6, uplink=PLAIN)
    write_row(tmp_path, "sign()", {0: 0.79, 1: 0.80, 2: 0.81}, uplink="sign()")
    return tmp_path


@pytest.fixture
def two_sizes(tmp_path):
    write_fitted(tmp_path, "topk(k=?)", 2, {0: 0.5, 1: 0.6})
    write_fitted(tmp_path, "svd(rank=?)", 2, {0: 0.6, 1: 0.7}, miss=1.2)
    write_fitted(tmp_path, "topk(k=?)", 8, {0: 0.8, 1: 0.8})
    write_fitted(tmp_path, "svd(rank=?)", 8, {0: 0.7, 1: 0.8})
    return tmp_path


def print_table(capsys, root, *flags):
    files = set(root.rglob("*"))
    assert main([str(root), "--format", *flags]) == 0
    assert set(root.rglob("*")) == files
    return capsys.readouterr().out


def test_the_table_has_deviation_interval_and_bytes(two_rows, capsys):
    """The differences are -1, -2 and -3 points, and t is 4.303 for three seeds."""
    table = print_table(capsys, two_rows, "markdown")
    header, _, plain, sign, _, note = table.splitlines()
    assert note.startswith("± is the standard deviation over the seeds.")
    assert "vs. identity() (points, 95% CI)" in header
    assert plain == "| identity() | 82.00 ± 2.00 |  | 2.00 | 0.00 |"
    assert sign == "| sign() | 80.00 ± 1.00 | -2.00 [-4.48, +0.48] | 0.000200 | 0.00 |"
    _, row = csv.DictReader(io.StringIO(print_table(capsys, two_rows, "csv")))
    assert float(row["accuracy_difference_points_low"]) == pytest.approx(-4.484, 1e-3)


@pytest.mark.parametrize(
    ("form", "name", "cell"),
    [
        ("markdown", "*a_b* | <c> $", r"| \*a\_b\* \| \<c\> \$ |"),
        ("latex", r"*5% a_b >> \x", r"{*}5\% a\_b \textgreater{}\textgreater{} \text"),
        ("csv", '=1+"1"', '"\'=1+""1""",'),
    ],
)
def test_a_rows_name_stays_text(two_rows, capsys, form, name, cell):
    (two_rows / "labels.json").write_text(json.dumps({"sign()": name}))
    assert f"\n{cell}" in print_table(capsys, two_rows, form)


def test_the_table_says_what_is_averaged_and_missing(tmp_path, capsys):
    write_row(tmp_path, PLAIN, {0: 0.8}, rounds=6, uplink=PLAIN)
    write_fits(tmp_path, {"a": RowFit("topk(k=?)", 10**6, failure="It is too much.")})
    notes = (
        "Test accuracy: mean of the last 3 evaluations.",
        "topk(k=?) could not reach a message size of 1.00 MB.",
    )
    assert print_table(capsys, tmp_path, "markdown").endswith(f"{' '.join(notes)}\n")
    main([str(tmp_path), "--format", "csv"])
    output = capsys.readouterr()
    assert len(output.out.splitlines()) == 2
    assert tuple(output.err.splitlines()[:2]) == notes


def test_another_metric_fills_the_table_and_the_figure(two_sizes, capsys, figures):
    table = print_table(capsys, two_sizes, "markdown", "--metric", "loss")
    assert "| Test loss (nats, ± SD) |" in table
    assert "| topk(k=2) for 2 kB | 0.450 ± 0.071 |" in table
    assert main([str(two_sizes), "--metric", "loss"]) == 0
    (axes,) = figures["equal-bytes.pdf"].axes
    assert axes.get_ylabel().startswith("Test loss")
    assert [x.get_text() for x in axes.get_xticklabels()] == ["2", "8"]
    assert main([str(two_sizes), "--metric", "recall"]) != 0
    assert "choose from accuracy, loss" in capsys.readouterr().err


def test_any_row_can_be_the_baseline(two_rows):
    frame = pd.DataFrame(load_results(two_rows, baseline="Sign")).set_index("setting")
    assert frame.accuracy_difference_points[PLAIN] == pytest.approx(2)
    assert frame.accuracy_difference_points.isna()["sign()"]
    with pytest.raises(SimulationError, match=r"choose from identity\(\); sign\(\)"):
        load_results(two_rows, baseline="f16()")


def test_a_method_is_the_baseline_at_each_size(two_sizes):
    (two_sizes / "labels.json").write_text(json.dumps({"topk(k=?)": "Top-k"}))
    rows = load_results(two_sizes, baseline="Top-k")
    differences = [row["accuracy_difference_points"] for row in rows]
    assert differences == [None, pytest.approx(10), None, pytest.approx(-5)]
    assert read_rows(two_sizes).own[0].name == "Top-k for 2 kB"


def test_each_method_is_a_line_through_its_real_sizes(two_sizes, figures):
    rows = read_rows(two_sizes).own
    assert write_sizes_figure(two_sizes / "a.png", rows)
    topk, svd = (x.lines[0].get_xydata() for x in figures["a.pdf"].axes[0].containers)
    assert topk.ravel().tolist() == pytest.approx([2, 55, 8, 80])
    assert svd.ravel().tolist() == pytest.approx([2.4, 65, 8, 75])
    (miss,) = describe_misses(two_sizes, rows)
    assert miss.startswith("svd(rank=2)")
    assert "+20%" in miss


def test_the_uplinks_figure_omits_the_downlink(two_rows, figures):
    rows = read_rows(two_rows).own[:1]
    for entry in (entry for rounds in rows[0].runs for entry in rounds):
        entry["bytes_down"] = 10**7
    write_traffic(two_rows / "a.png", rows, uplink_only=True)
    assert figures["a.pdf"].axes[0].lines[0].get_xdata().tolist() == [1, 2]


@pytest.mark.parametrize(
    ("release", "feedback", "words"),
    [
        ("0.23.0", "ef", "step-ahead error feedback, ef(ahead=0.5)"),
        ("0.23.0", "ef(ahead=0.0)", "classic error feedback"),
        ("0.5.0", "ef", "classic error feedback"),
        ("0.23.0", "a: plain; *: ef", "a: plain; *: ef(ahead=0.5)"),
        ("0.23.0", "plain", "no error feedback"),
    ],
)
def test_the_protocol_names_the_step_ahead(tmp_path, release, feedback, words):
    write_row(tmp_path, "sign()", {0: 0.5}, uplink="sign()", feedback=feedback)
    rows = read_rows(tmp_path).own
    rows[0].config["versions"] = {"fl-lowrank": release}
    assert words in describe_protocol(rows)


def test_the_protocol_names_the_rows_that_differ(two_rows):
    write_row(two_rows, "fast", {0: 0.5}, uplink="sign()", lr=0.3, momentum=0.9)
    text = describe_protocol(read_rows(two_rows).own)
    assert all(x in text for x in ("2 epochs", "size 16", "rate 0.1"))
    header, first, _, fast = (x.split() for x in text.split("\n\n")[1].splitlines())
    assert header == ["row", "lr", "momentum", "seeds"]
    assert (first[:3], fast) == ([PLAIN, "0.1", "0"], ["fast", "0.3", "0.9", "0"])
    assert "For identity(), the downlink is not compressed." in text


def test_the_protocol_names_the_decay_and_the_clipping(tmp_path):
    write_row(tmp_path, "a", {0: 0.5}, **{"lr-decay": 0.998, "max-grad-norm": 10.0})
    text = describe_protocol(read_rows(tmp_path).own)
    assert all(x in text for x in ("rate 0.1", "0.998", "norm 10"))
