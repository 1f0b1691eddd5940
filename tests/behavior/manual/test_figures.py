"""The manual's figures come from stored runs, which name their release."""

import json
import re
from pathlib import Path

import pytest
from PIL import Image

from benchmarks import __main__ as command
from benchmarks.manual import pages, picture
from benchmarks.manual.catalog import BENCHMARKS, load_results
from benchmarks.manual.policy import Setup, list_changes, merge_policies
from benchmarks.manual.results import FOLDER, RELEASE, Benchmark, Results, pair_runs

ADVICE = "run python -m benchmarks"


@pytest.mark.parametrize("name", BENCHMARKS)
def test_all_runs_have_the_policy_of_the_release_that_they_name(name: str) -> None:
    results = load_results(name)
    assert results.is_complete, "; ".join(
        [*list_changes(results.recorded, results.policy), f"{ADVICE} {name}"]
    )
    assert "Compressed" in results.recorded, f"{ADVICE} {name}"
    if results.release == RELEASE:
        # A constant that has been renamed or moved would no longer be guarded.
        policy = results.policy
        assert merge_policies([results.recorded, policy]) == policy, ADVICE


def test_every_file_belongs_to_a_benchmark_that_the_manual_shows() -> None:
    assert {path.stem for path in FOLDER.glob("*.json")} == set(BENCHMARKS)
    text = "".join(path.read_text("utf-8") for path in pages.PAGES)
    for name in (*BENCHMARKS, *pages.SUMMARIES):
        assert text.count(f"<!-- results: {name} -->") == 1, name


@pytest.mark.parametrize("path", pages.PAGES, ids=lambda path: path.name)
def test_the_pages_show_the_stored_figures(path: Path) -> None:
    text = path.read_text("utf-8")
    assert pages.fill_blocks(text) == text, ADVICE


@pytest.mark.parametrize("path", pages.PICTURES, ids=lambda path: path.name)
def test_the_pictures_show_the_stored_figures(path: Path, tmp_path: Path) -> None:
    pages.PICTURES[path](load_results(path.stem), tmp_path / "new.png")
    with Image.open(path) as stored, Image.open(tmp_path / "new.png") as new:
        assert stored.info[picture.DIGEST_KEY] == new.info[picture.DIGEST_KEY], ADVICE


def test_the_page_on_byte_limits_quotes_the_worst_losses_of_its_table() -> None:
    section = (FOLDER / "README.md").read_text("utf-8").split("### Byte limits")[1]
    rows = re.findall(r"\| 1/(\d+) \|.*?(\S+) ±.*?(\S+) ±", section.split("##")[0])
    worst = [
        f"{max(-float(row[column]) for row in rows if row[0] == divisor):.1f}"
        for column in (1, 2)
        for divisor in ("4", "8", "20")
    ]
    page = (FOLDER.parent / "how-to" / "device-limits.md").read_text("utf-8")
    paragraph = page.split("## Choosing a limit")[1].split("![")[0]
    assert re.findall(r"\d+\.\d+", paragraph) == worst


def test_runs_are_paired_whatever_order_they_end_in(tmp_path: Path) -> None:
    path, runs = tmp_path / "runs.json", pair_runs([{"seed": 0}, {"seed": 1}])
    benchmark = Benchmark(dict, runs, str)
    for i, size in (3, 30.0), (0, 100.0), (1, 10.0):
        Results(path, benchmark).add(runs[i], {"up": size}, 0.5)
    assert Results(path, benchmark).list_missing() == [{"seed": 1, "compressed": False}]
    results = Results(path, benchmark)
    results.add(runs[2], {"up": 300.0}, 0.5)
    assert results.subtract_plain("up") == [-90.0, -270.0]
    assert (results.compute_ratio("up"), results.count_minutes()) == (10.0, 2.0)
    assert Results(path, Benchmark(dict, runs[:2], str)).select("up") == [100.0, 10.0]


def test_a_run_of_an_earlier_release_stays_until_it_is_measured_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def describe(preset):
        return preset and Setup({"preset": preset})

    def read_releases():
        stored = json.loads(path.read_text("utf-8"))
        return [run.get("release", stored["release"]) for run in stored["runs"][1:]]

    path = tmp_path / "runs.json"
    _, default, compact = runs = [{"preset": x} for x in (None, "default", "compact")]
    benchmark = Benchmark(dict, runs, str, describe=describe)
    assert list(filter(benchmark.is_default, runs)) == [default]
    for run in runs:
        Results(path, benchmark).add(run, {"up": 1.0}, 0.5)
    monkeypatch.setattr("fl_lowrank.downlink.precision.START_NMSE", 0.5)
    assert not Results(path, benchmark).is_complete
    path.write_text(path.read_text("utf-8").replace(f'"{RELEASE}"', '"0.1"'), "utf-8")
    results = Results(path, benchmark)
    assert results.is_complete
    assert results.list_missing() == [default, compact]
    assert read_releases() == ["0.1", "0.1"]

    results.add(default, {"up": 2.0}, 0.5)
    results = Results(path, benchmark)
    assert results.is_complete
    assert (results.select("up"), results.list_missing()) == ([1, 2, 1], [compact])
    assert read_releases() == [RELEASE, "0.1"]

    results.add(compact, {"up": 3.0}, 0.5)
    results = Results(path, benchmark)
    assert (results.select("up"), results.list_missing()) == ([1, 2, 3], [])
    assert read_releases() == [RELEASE, RELEASE]


def test_an_unknown_benchmark_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        command.main(["nope"])
    assert "expected one of comparison, training" in capsys.readouterr().err
