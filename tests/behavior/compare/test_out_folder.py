"""``--out`` keeps finished runs, and overwrites no result."""

import gc
import json
import sys
from pathlib import Path

import pytest

import fl_lowrank
from fl_lowrank.__main__ import main
from fl_lowrank.compare import Comparison, compare_app, runs
from fl_lowrank.compare.command import _split_at_seeds
from fl_lowrank.compare.record import Call, RunRecord
from fl_lowrank.compare.running import workspace
from fl_lowrank.compressors import plugins
from fl_lowrank.compressors.registry import CLASSES
from tests.support.compared_folders import read_files, write_app
from tests.support.local_jobs import run_here

OUT = Path("report")


@pytest.fixture(autouse=True)
def app_folder(tmp_path, monkeypatch):
    write_app(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fl_lowrank.compare.comparison.draw_metrics", lambda *_: None)


@pytest.fixture
def jobs(monkeypatch, tmp_path_factory):
    """Replace each run by one that writes a model into its copy; list their jobs."""
    jobs = []

    def run_job(job, workspace, progress, log):
        jobs.append(job)
        root = tmp_path_factory.mktemp("run")
        (workspace.copy_to(root) / "results/model.pt").write_text("trained")
        workspace.inspect_copy(root, [])
        log.write_text(f"job {len(jobs)}")
        calls = [Call(1, 0, "train", 9000, 9000)]
        curves = {"server loss": {0: 2.0, 1: 1.0}}
        return RunRecord(calls, curves, {"mod": 0, "server": 0}, checksum=job.seed)

    monkeypatch.setattr(runs, "run_job", run_job)
    return jobs


def compare(**options):
    return compare_app(".", **{"presets": ["default"], "out": OUT} | options)


def read_results(folder):
    files = read_files(folder).items()
    return {path.relative_to(folder): x for path, x in files if path.is_file()}


def test_more_seeds_run_only_the_new_ones(jobs, capsys):
    compare(seeds=2)
    jobs.clear()
    comparison = compare(seeds=3)
    assert [job.seed for job in jobs] == [2, 2, 2]
    assert comparison.effects["default"].num_seeds == 3
    assert comparison.is_repeatable
    assert not comparison.changed_files
    assert "Reusing 7 finished runs.\nThe other 3 runs" in capsys.readouterr().err
    assert not list(OUT.glob("earlier-*"))


@pytest.mark.parametrize(
    "name",
    ["results/model.pt", "README.md", "table.tex", ".swap", "report/notes.txt"],
)
def test_tolerances_and_results_of_the_app_do_not_count(name, jobs):
    compare()
    jobs.clear()
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text("of a deployment")
    options = {"directions": {"loss": "lower"}, "bandwidths": ["1Mbit"]}
    assert "tolerance of 0.1" in str(compare(tolerances={"loss": 0.1}, **options))
    assert not jobs


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"num_clients": 3}, "options have changed (clients)"),
        ({"run_config": "files=true"}, "(run config)"),
        ({"node_configs": ["site=1"]}, "(node configs)"),
        ("compared_app.py", "files have changed (compared_app.py)"),
        ("data/input.txt", "input.txt"),
        ("data/more.txt", "more.txt"),
        ("data/train-0001.png", "train-0001.png"),
        ("data/comparison.json", "comparison.json"),
        ("site.csv", "(site.csv)"),
        (".env", "(.env)"),
        (None, "fl-lowrank is now 99 instead of"),
    ],
)
def test_any_other_change_starts_over(change, reason, jobs, capsys, monkeypatch):
    compare()
    before = read_results(OUT)
    jobs.clear()
    if change is None:
        monkeypatch.setattr(fl_lowrank, "__version__", "99")
    elif isinstance(change, str):
        Path(change).write_text("edited")
    comparison = compare(**change if isinstance(change, dict) else {})
    assert len(jobs) == 4
    assert not comparison.changed_files
    message = capsys.readouterr().err
    assert "Starting over" in message
    assert reason in message
    assert read_results(OUT / "earlier-1") == before


@pytest.mark.parametrize("out", [".", "data"])
def test_the_users_files_among_the_results_count_and_stay(out, jobs):
    names = "train-0001.png", "logs/train-seed-0.log"
    Path(out, "logs").mkdir()
    for name in names:
        Path(out, name).write_text("mine")
    compare(out=out)
    Path(out, "server-loss.png").write_text("the figure")
    compare(out=out)
    assert len(jobs) == 4
    Path(out, names[0]).write_text("edited")
    compare(out=out)
    assert len(jobs) == 8
    assert all(Path(out, name).exists() for name in names)
    assert Path(out, "earlier-1/server-loss.png").exists()
    compare(out=out)
    assert len(jobs) == 8


OWN = """
from dataclasses import dataclass
from typing import ClassVar
from fl_lowrank import TopK

@dataclass(frozen=True)
class Own(TopK):
    name: ClassVar[str] = "{name}"
"""


@pytest.fixture
def imports(monkeypatch):
    """Yield two files with a compressor each, and forget them afterwards."""
    names = "first_method", "second_method"
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv(plugins.MODULES, "")
    for name in names:
        Path(f"{name}.py").write_text(OWN.format(name=name))
    yield {
        "imports": [f"{x}.py" for x in names],
        "uplinks": [f"{x}(k=1)" for x in names],
    }
    for name in names:
        del sys.modules[name], CLASSES[name]


@pytest.mark.parametrize(
    ("imported", "code", "num_repeated"),
    [
        ([], "", 1),
        (["first_method.py"], "", 6),
        (["launcher.py"], "run_path('first_method.py')", 6),
    ],
)
def test_an_edited_import_repeats_the_runs_that_need_it(
    imported, code, num_repeated, imports, jobs, monkeypatch, capsys
):
    def run_job(job, workspace, *others, run_job=runs.run_job):
        record = run_job(job, workspace, *others)
        own = (job.settings or {}).get("uplink", "").replace("(k=1)", ".py")
        workspace.imported = {Path(x).resolve() for x in (*imported, own) if ".py" in x}
        return record

    monkeypatch.setattr(runs, "run_job", run_job)
    Path("launcher.py").write_text(code)
    compare(**imports)
    assert [Path(x).name for x in jobs[2].omitted_imports] == ["second_method.py"]
    before = read_results(OUT)
    jobs.clear()
    with Path("first_method.py").open("a") as file:
        file.write("# a comment")
    compare(**imports)
    assert len(jobs) == num_repeated
    assert "first_method(k=1)" in [(job.settings or {}).get("uplink") for job in jobs]
    assert "first_method.py" in capsys.readouterr().err
    assert read_results(OUT / "earlier-1") == before


def test_the_redirected_output_of_any_call_does_not_count(jobs, monkeypatch):
    for name in ("first.txt", "second.txt", "first.txt"):
        Path(name).write_text(f"after {len(jobs)} jobs")
        monkeypatch.setattr(workspace, "_is_own_output", Path(name).resolve().__eq__)
        compare()
    assert len(jobs) == 4


def test_further_or_other_settings_reuse_the_finished_runs(jobs):
    compare()
    jobs.clear()
    compare(presets=["compact", "default"], uplinks=["sign()"])
    assert [job.settings["uplink"] for job in jobs] == ["auto", "sign()"]
    report = (OUT / "comparison.json").read_bytes()
    assert list(compare(presets=["compact"]).runs) == ["plain Flower", "compact"]
    assert len(jobs) == 2
    assert (OUT / "earlier-1/comparison.json").read_bytes() == report


def test_settings_with_similar_names_keep_their_own_runs(jobs):
    specs = [f"{'a' * 50}: topk(k={k}); *: f16()" for k in (1, 2)]
    compare(presets=[], uplinks=specs[:1])
    compare(presets=[], uplinks=specs)
    assert jobs[-1].settings["uplink"] == specs[1]


def test_fewer_seeds_or_a_mistaken_call_lose_no_run_and_no_report(jobs):
    compare(seeds=2)
    report = (OUT / "comparison.json").read_bytes()
    jobs.clear()
    compare(seeds=1)
    assert (OUT / "earlier-1/comparison.json").read_bytes() == report
    assert not jobs
    compare(num_clients=3)
    jobs.clear()
    compare(seeds=2)
    assert (OUT / "comparison.json").read_bytes() == report
    assert not jobs


def test_the_results_of_an_earlier_release_are_moved_but_no_other_file(jobs, capsys):
    (OUT / "logs").mkdir(parents=True)
    names = "comparison.txt", "comparison.json", "server-loss.png", "server-loss.pdf"
    for name in (*names, "logs/1-plain-Flower-seed-0.log"):
        (OUT / name).write_text(f"old {name}")
    before = read_results(OUT)
    for name in ("notes.txt", "logs/own.log"):
        (OUT / name).write_text("mine")
    compare()
    assert read_results(OUT / "earlier-1") == before
    assert (OUT / "notes.txt").exists()
    assert (OUT / "logs/own.log").exists()
    assert "Starting over" in capsys.readouterr().err


def test_interrupted_failed_and_damaged_runs_are_repeated(jobs, monkeypatch):
    def fail(job, *others, run_job=runs.run_job):
        if job.seed == 1:
            raise KeyboardInterrupt
        record = run_job(job, *others)
        record.error = "crash" if len(jobs) == 2 else ""
        return record

    with monkeypatch.context() as patch:
        patch.setattr(runs, "run_job", fail)
        assert compare(seeds=2).is_interrupted
    (OUT / "kept-runs/noise-control-seed-0.json").write_text('{"series": ')
    jobs.clear()
    assert not compare(seeds=2).list_violations()
    assert [job.seed for job in jobs] == [0, 0, 1, 1, 1]


def test_later_runs_start_in_the_same_folder(jobs, tmp_path, monkeypatch):
    starts = []

    def run_job(job, workspace, *others, run_job=runs.run_job):
        starts.append(workspace.locate_start(workspace.folder))
        record = run_job(job, workspace, *others)
        if starts[-1] != tmp_path:
            record.error = "FileNotFoundError: 'goal.txt'"
        return record

    monkeypatch.setattr(runs, "run_job", run_job)
    write_app(tmp_path / "app")
    (tmp_path / "goal.txt").touch()
    for seeds in (1, 2):
        compare_app("app", presets=["default"], seeds=seeds, out=OUT)
    assert starts == [tmp_path / "app", *[tmp_path] * 7]


def test_the_verdict_gives_the_whole_command(jobs, capsys):
    assert main(["compare", "--presets", "default", "--out", "my report"]) == 0
    command = "fl-lowrank compare --presets default --out 'my report' --seeds 3"
    assert capsys.readouterr().out.endswith(f": {command}\n")
    assert compare().verdicts["default"].sentence.endswith(": seeds=3")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("app --seeds 3 --json", "app --seeds 9 --json"),
        ("--seeds=3 app", "--seeds 9 app"),
        ("--seed 3 --share data", "--seeds 9 --share data"),
        ("main.py -- --seeds 3", "main.py --seeds 9 -- --seeds 3"),
    ],
)
def test_only_the_number_of_seeds_is_replaced(given, expected):
    assert "9".join(_split_at_seeds(given.split())) == f"fl-lowrank compare {expected}"


def test_kept_runs_give_the_report_of_one_call(tmp_path, tmp_path_factory, monkeypatch):
    def run_job(job, *others):
        return run_here(job, tmp_path_factory.mktemp("run"))

    def describe(comparison: Comparison):
        content = json.loads(comparison.to_json())
        return content["curves"], content["notes"], content["verdicts"]

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(runs, "run_job", run_job)
    monkeypatch.setattr(gc, "freeze", lambda: None)
    first = compare(num_clients=2)
    second = compare(num_clients=2, seeds=2)
    assert second.runs["default"][0] == first.runs["default"][0]  # with its CPU times
    assert describe(second) == describe(compare(num_clients=2, seeds=2, out=None))
