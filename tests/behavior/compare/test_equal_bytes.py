"""``fl-lowrank compare --uplink-bytes`` and ``--format``, with runs in this process."""

import csv
import gc
import io
import json
import shlex
import tempfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from matplotlib.figure import Figure

from fl_lowrank.__main__ import main
from fl_lowrank.clients import CompressionMod, load_moments, moments_of
from fl_lowrank.compare import compare_app, runs
from fl_lowrank.compare.equal_bytes import fitting
from fl_lowrank.compare.equal_bytes.pilot import NUM_ROUNDS, _UpdateRecorder, read_pilot
from fl_lowrank.compare.record import PLAIN
from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed
from tests.support.compared_folders import write_app
from tests.support.local_jobs import run_here

TOPK = "topk(fraction=?)"


@pytest.fixture(autouse=True)
def records(tmp_path, tmp_path_factory, monkeypatch):
    """Run the jobs here, and list the uplink and the record of each."""
    records = []

    def run_job(job, *others):
        record = run_here(job, tmp_path_factory.mktemp("run"))
        uplink = "pilot" if job.pilot_folder else (job.settings or {}).get("uplink")
        records.append((uplink, record))
        return record

    write_app(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(runs, "run_job", run_job)
    monkeypatch.setattr(gc, "freeze", lambda: None)
    return records


@pytest.fixture
def without_plots(monkeypatch):
    monkeypatch.setattr("fl_lowrank.compare.comparison.draw_metrics", lambda *_: None)


def compare(*uplinks, sizes=("2kB",), **options):
    options = {"num_clients": 2, "control": False, "presets": ()} | options
    return compare_app(".", uplinks=uplinks, uplink_bytes=sizes, **options)


def run_command(flags, capsys, exit_code=0):
    code = main(["compare", "--clients", "2", "--no-control", *shlex.split(flags)])
    output = capsys.readouterr()
    assert code == exit_code, output.err
    return output


@pytest.mark.parametrize("form", ["strategy", "fedbuff", "restarts", "loop", "server"])
def test_a_short_pilot_fits_each_method_and_leaves_nothing(
    form, records, tmp_path_factory, monkeypatch
):
    monkeypatch.setattr("compared_app.NUM_ROUNDS", 8)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path_factory.mktemp("temporary")))
    comparison = compare(TOPK, "auto", run_config={"form": form})
    (pilot,) = (record for uplink, record in records if uplink == "pilot")
    assert (pilot.num_rounds, pilot.error) == (NUM_ROUNDS, "")
    assert not list(Path(tempfile.gettempdir()).glob("flr-*"))
    assert [fit.method for fit in comparison.fits.values()] == [TOPK, "auto"]
    for name, fit in comparison.fits.items():
        assert name == f"{fit.spec} for 2 kB"
        (run,) = comparison.runs[name]
        sent = [call.bytes_up for call in run.calls if call.kind.startswith("train")]
        assert len(sent) >= 16
        assert comparison.measure_message(name) == pytest.approx(2000, rel=0.05)
        assert 2000 * 0.95 < sum(sent) / len(sent) < 2600  # with metrics and metadata


def test_a_further_method_or_size_runs_only_its_rows(records, without_plots):
    first = compare(TOPK, out="report")
    records.clear()
    second = compare("sign()", TOPK, sizes=["3kB", "2kB"], out="report")
    larger, same = second.fits.values()
    assert [uplink for uplink, _ in records] == ["pilot", "sign()", larger.spec]
    assert [same] == [replace(fit, missed=[]) for fit in first.fits.values()]
    records.clear()
    compare("sign()", TOPK, sizes=["3kB", "2kB"], seeds=2, out="report")
    assert [x for x, _ in records] == [None, "sign()", larger.spec, same.spec]
    assert not list(Path("report").glob("earlier-*"))


def test_a_row_that_misses_is_corrected_and_repeated(records, monkeypatch, capsys):
    def fit_too_large(spec, updates, size, fit_size=fitting.fit_size, **options):
        factor = 1 if options["observed"] else 1.5
        return fit_size(spec, updates, factor * size, **options)

    monkeypatch.setattr(fitting, "fit_size", fit_too_large)
    comparison = compare(TOPK)
    ((name, fit),) = comparison.fits.items()
    assert list(comparison.runs) == [PLAIN, name]
    assert [size for _, size in fit.missed] == [pytest.approx(3000, rel=0.05)]
    assert comparison.measure_message(name) == pytest.approx(2000, rel=0.05)
    assert capsys.readouterr().err.count("repeating the row") == 1


def test_the_size_auto_is_that_of_the_default():
    comparison = compare("auto", TOPK, sizes="auto")
    _, default, topk = comparison.runs
    size = comparison.measure_message(default)
    assert (default, comparison.fits[topk].target) == ("default", size)
    assert comparison.measure_message(topk) == pytest.approx(size, rel=0.05)


def test_the_downlink_applies_to_the_fitted_rows():
    comparison = compare(TOPK, downlinks=["none"])
    plain, topk = comparison.effects.values()
    assert topk.bytes_down == pytest.approx(plain.bytes_down, rel=0.05)


def test_the_table_and_the_figure_have_the_main_metric(capsys, monkeypatch):
    figures = {}
    monkeypatch.setattr(
        Figure, "savefig", lambda f, p, **_: figures.update({p.name: f})
    )
    flags = f"--uplink {TOPK} --uplink-bytes 1kB --uplink-bytes 4kB --out report"
    output = run_command(f"{flags} --uplink-bytes 1GB --format csv", capsys)
    assert f"{TOPK} cannot send 1,000,000,000 bytes" in output.err
    plain, *rows = csv.DictReader(io.StringIO(output.out), quoting=csv.QUOTE_NONNUMERIC)
    assert (plain["setting"], plain["message_bytes"]) == (PLAIN, 80 * 64 * 4 + 128)
    assert [row["target_bytes"] for row in rows] == [1000, 4000]
    key = "evaluate_accuracy"
    for row in rows:
        difference = 100 * (row[key] - plain[key])
        assert row[f"{key}_difference_points"] == pytest.approx(difference)
    axes = figures["uplink-bytes.pdf"].axes[0]
    line, level = (x.get_xydata() for x in axes.lines[:2])
    points = [(row["message_bytes"] / 1000, 100 * row[key]) for row in rows]
    assert line.tolist() == [pytest.approx(point) for point in points]
    assert level[:, 1].tolist() == pytest.approx([100 * plain[key]] * 2)
    colors = {x.get_color() for x in figures["server-loss.pdf"].axes[0].lines}
    assert colors == {x.get_color() for x in axes.lines} == {"black", "tab:blue"}


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (f"--uplink {TOPK}", "the ? needs a size"),
        ("--uplink sign() --uplink-bytes 1kB", "expected an --uplink with a ?"),
        (f"--uplink {TOPK} --uplink-bytes 2Mb", "b may mean bits"),
        ("--uplink top(fraction=?) --uplink-bytes 1kB", "unknown compressor"),
        ("--uplink-bytes 1kB --downlink none --downlink f16", "at most one --downlink"),
        ("--import missing.py", "--import missing.py: no such file"),
    ],
)
def test_a_mistake_is_reported_before_any_run(flags, reason, records, capsys):
    assert reason in run_command(flags, capsys, exit_code=2).err
    assert not records


def test_a_refused_compressor_runs_without_feedback(records, without_plots):
    uplinks = "randk(fraction=0.1)", "randk(fraction=?)", TOPK
    comparison = compare(*uplinks, out="report")
    fixed, randk, topk = comparison.settings
    assert fixed == "randk(fraction=0.1), feedback=plain"
    assert randk.endswith(" for 2 kB, feedback=plain")
    methods = [x.get("feedback") for x in comparison.settings.values()]
    assert methods == ["plain", "plain", None]
    assert not comparison.list_violations()
    assert comparison.measure_message(randk) == pytest.approx(2000, rel=0.05)
    records.clear()
    assert list(compare(*uplinks, out="report").settings) == [fixed, randk, topk]
    assert not records


def test_each_given_feedback_is_a_row_and_is_never_replaced():
    comparison = compare("randk(k=9)", sizes=(), feedback_methods=["EF", "diana"])
    kinds = {name: x.kind == "failed" for name, x in comparison.verdicts.items()}
    assert kinds == {
        "randk(k=9), feedback=ef": True,
        "randk(k=9), feedback=diana": False,
    }
    assert "randk(k=9), feedback=ef failed" in comparison.format_table("markdown")


def test_another_metric_and_own_names_need_no_run(records, capsys, monkeypatch):
    figures = {}
    monkeypatch.setattr(
        Figure, "savefig", lambda f, p, **_: figures.update({p.name: f})
    )
    flags = f"--uplink {TOPK} --uplink-bytes 1kB --uplink-bytes 1GB --out report"
    run_command(flags, capsys)
    records.clear()
    Path("report/labels.json").write_text(json.dumps({TOPK: "Top-k"}))
    table = run_command(f"{flags} --metric loss --format markdown", capsys).out
    assert not records
    assert "| Server loss |" in table
    assert "| Top-k for 1 kB |" in table
    assert "Top-k could not reach a message size of 1.00 GB." in table
    assert "Top-k for 1 kB: " in Path("report/comparison.txt").read_text()
    figure = figures["uplink-bytes.pdf"]
    assert figure.axes[0].get_ylabel() == "Server loss"
    assert figure.axes[0].get_xticks().tolist() == [1]
    assert [x.get_text() for x in figure.legends[0].get_texts()] == ["Top-k", PLAIN]
    assert "choose from" in run_command(f"{flags} --metric x", capsys, exit_code=2).err


def test_the_apps_own_method_has_its_name_in_the_table(tmp_path_factory):
    config = {"own": str(tmp_path_factory.mktemp("state"))}
    comparison = compare(TOPK, sizes=["1GB"], run_config=config)
    *_, row, _, note = comparison.format_table("markdown").splitlines()
    assert row.startswith("| f16() |")
    assert "your settings" not in str(comparison)
    assert note.endswith(f"{TOPK} could not reach a message size of 1.00 GB.")


def test_a_pilot_needs_updates_and_fills_the_arrays_that_a_round_omits(tmp_path):
    with pytest.raises(SettingError, match="found none in the pilot run"):
        read_pilot(tmp_path, 100)
    record = _UpdateRecorder(tmp_path)
    request, reply = SimpleNamespace(feedback="ef"), SimpleNamespace(lossy=bytes(30))
    for node in range(6):
        for name in "ab":
            context = Context(0, node, {}, RecordDict(), {})
            record(context, request, {name: torch.full((2,), node + 1.0)}, reply)
    pilot = read_pilot(tmp_path, 100)
    assert (pilot.overhead, pilot.feedback, len(pilot.updates)) == (70, "ef", 4)
    values = [{k: x.tolist() for k, x in update.items()} for update in pilot.updates[1]]
    assert values == [{"a": [2, 2], "b": [0, 0]}, {"a": [0, 0], "b": [2, 2]}]


def test_an_app_that_exchanges_moments_also_runs_with_plain_flower():
    server, client = ServerApp(), ClientApp(mods=[CompressionMod()])

    @server.main()
    def main(grid, context):
        arrays = ArrayRecord(torch.nn.Linear(64, 80).state_dict())
        Compressed(FedAvg(fraction_evaluate=0), moments=True).start(grid, arrays, 2)

    @client.train()
    def train(message, context):
        model = torch.nn.Linear(64, 80)
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        load_moments(optimizer, model, message.content)
        model(torch.randn(100, 64)).square().mean().backward()
        optimizer.step()
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
        content["arrays"] = ArrayRecord(model.state_dict())
        content["moments"] = moments_of(optimizer, model)
        return Message(content, reply_to=message)

    options = {"uplinks": [TOPK], "uplink_bytes": ["15kB"], "control": False}
    comparison = compare_app(server, client, num_clients=2, presets=(), **options)
    (name,) = comparison.fits
    assert comparison.measure_message(name) == pytest.approx(15_000, rel=0.05)
    assert "Only the compressed runs exchange the optimizer's" in str(comparison)
