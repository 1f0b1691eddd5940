"""``labels.json`` renames the rows of a report."""

import json
import shutil
from pathlib import Path

import pytest

import simulations
from simulations.decentralised.driver import run
from simulations.decentralised.settings import DecentralisedSettings
from simulations.experiments import EXPERIMENTS
from simulations.report.main import main
from simulations.report.own_names import rename_rows
from simulations.report.summary import Summary
from tests.support.reports import PLAIN, report, write_row

NAME = "_=ours $^$ [/b] :two: ü"
ROWS = [Summary("a", ()), Summary("b\\c", ())]


def write_labels(root, names):
    (root / "labels.json").write_text(json.dumps(names))


def read_legend(figure):
    return [text.get_text() for text in figure.legends[0].get_texts()]


def test_names_reach_all_tables_and_figures_but_not_the_csv(tmp_path, figures):
    write_row(tmp_path, "exact", {0: 0.5}, counts=(9, 1), uplink=PLAIN)
    write_row(tmp_path, "lossy", {0: 0.4}, counts=(9, 1))
    before, rows = report(tmp_path)
    write_labels(tmp_path, {"exact": "FedAvg", "lossy": NAME})
    text, same_rows = report(tmp_path)
    assert same_rows == rows
    assert text.count(NAME) == before.count("lossy") == 6  # tables, note, protocol
    assert "Difference to FedAvg" in text
    assert "lossy" not in text
    for file in "plot.pdf", "traffic.pdf":
        assert read_legend(figures[file]) == ["FedAvg", NAME]


def test_the_stored_baseline_and_the_overview_take_names(tmp_path, figures, capsys):
    stored = Path(simulations.__file__).parent / "experiments" / "uncompressed"
    shutil.copytree(stored, tmp_path, dirs_exist_ok=True)
    config = json.loads((tmp_path / "config.json").read_text())
    config["run_config"]["uplink"] = "sign()"
    (tmp_path / "config.json").write_text(json.dumps(config))
    write_labels(tmp_path, {"sign()": NAME, "plain Flower": "FedAvg", "typo": "x"})
    assert main([str(tmp_path), "--picture", str(tmp_path / "a.png")]) == 0
    shown = capsys.readouterr().out
    assert "FedAvg: a stored run" in shown
    assert shown.count("Warning") == 1
    assert shown.endswith('The rows\' labels are "sign()", "plain Flower".\n')
    assert read_legend(figures["traffic.pdf"]) == [NAME, "FedAvg"]
    assert read_legend(figures["a.png"]) == [NAME]


def test_a_renamed_row_keeps_its_place_in_the_tradeoff(tmp_path, figures):
    for row in EXPERIMENTS["tradeoff"].runs({}, None):
        write_row(tmp_path, row.setting, {0: 0.5}, uplink=row.settings.uplink)
    write_labels(tmp_path, {"uncompressed": "FedAvg", "default": NAME, "top-k": NAME})
    assert "Warning" not in report(tmp_path)[0]
    baseline, *families = read_legend(figures["tradeoff.pdf"])
    assert baseline.startswith("FedAvg (test accuracy 50.0%")
    assert len(families) == 5
    assert families[-1] == NAME
    points = [text.get_text() for text in figures["tradeoff.pdf"].axes[0].texts]
    assert set(points[:3]) == {"compact", NAME, "precise"}


def test_a_decentralised_name_is_no_file_name(tmp_path, figures):
    task = {"model": "logistic", "epochs": 1, "train_samples": 200, "batch_size": 8}
    out = str(tmp_path / "own" / "seed-0")
    run(DecentralisedSettings(**task, topology="cycle:3", out=out), print)
    write_labels(tmp_path, {"own": "../a"})
    text, rows = report(tmp_path)
    assert "../a" in text
    assert set(figures) == {"graph-own.png", "curves.png", "curves.pdf"}
    assert read_legend(figures["curves.pdf"]) == ["../a"]
    (accuracy,) = figures["curves.pdf"].axes[1].get_lines()[0].get_ydata()
    assert accuracy == pytest.approx(100 * rows["own"]["accuracy_of_mean"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_file_may_come_from_any_editor(encoding, tmp_path):
    (tmp_path / "labels.json").write_bytes('{"a":\r\n" ü "}'.encode(encoding))
    rows, warning = rename_rows(tmp_path, ROWS)
    assert ([row.name for row in rows], warning) == (["ü", "b\\c"], "")


def test_an_unknown_label_lists_the_labels_as_the_file_needs_them(tmp_path):
    write_labels(tmp_path, {"a": "x", "A": "x"})
    rows, warning = rename_rows(tmp_path, ROWS)
    assert rows[0].name == "x"
    assert 'no row has the label "A"' in warning
    assert warning.endswith(r'labels are "a", "b\\c".')


def test_rows_may_swap_their_names(tmp_path):
    write_labels(tmp_path, {"a": "b\\c", "b\\c": "a"})
    assert [row.name for row in rename_rows(tmp_path, ROWS)[0]] == ["b\\c", "a"]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"", 'such as {"a": "My name"}, found invalid JSON'),
        (b'{"a": "x"\n"b": "y"}', "line 2 column 1"),
        pytest.param(b"[" * 100_000, "invalid JSON", id="nested"),
        (b'["x"]', 'found ["x"]'),
        (b'{"a": "\xfc"}', "save it as UTF-8"),
        (b'{"a": 1}', 'a name for "a"'),
        (b'{"a": " "}', 'found " "'),
        pytest.param(b'{"a": "%b"}' % (b"x" * 201), "1 to 200 characters", id="long"),
        (rb'{"a": "$\beta$"}', "each backslash doubled"),
        (rb'{"a": "\ud800"}', 'a name for "a"'),
        (rb'{"a": "x", "b\\c": "x "}', 'would both be called "x"'),
        (rb'{"b\\c": "a"}', 'would both be called "a"'),
    ],
)
def test_a_faulty_file_renames_nothing(content, problem, tmp_path):
    (tmp_path / "labels.json").write_bytes(content)
    rows, warning = rename_rows(tmp_path, ROWS)
    assert rows == ROWS
    assert "labels.json is ignored: " in warning
    assert problem in warning


def test_an_unreadable_file_renames_nothing(tmp_path):
    (tmp_path / "labels.json").mkdir()
    assert "cannot be read" in rename_rows(tmp_path, ROWS)[1]
