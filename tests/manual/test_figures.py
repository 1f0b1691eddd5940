"""The manual's figures come from stored runs with today's defaults."""

from __future__ import annotations

from pathlib import Path

import pytest
from PIL import Image

from benchmarks import __main__ as command
from benchmarks.manual import pages, picture, training
from benchmarks.manual.catalog import BENCHMARKS, load_results
from benchmarks.manual.results import FOLDER, Results, pair_runs
from fl_lowrank import defaults

ADVICE = "run python -m benchmarks"


@pytest.mark.parametrize("name", BENCHMARKS)
def test_all_runs_were_measured_with_todays_defaults(name: str) -> None:
    assert not load_results(name).list_missing(), f"{ADVICE} {name}"


def test_every_file_belongs_to_a_benchmark_that_the_manual_shows() -> None:
    assert {path.stem for path in FOLDER.iterdir()} == set(BENCHMARKS)
    text = "".join(path.read_text("utf-8") for path in pages.PAGES)
    for name in (*BENCHMARKS, *pages.SUMMARIES):
        assert text.count(f"<!-- results: {name} -->") == 1, name


@pytest.mark.parametrize("path", pages.PAGES, ids=lambda path: path.name)
def test_the_pages_show_the_stored_figures(path: Path) -> None:
    text = path.read_text("utf-8")
    assert pages.fill_blocks(text) == text, ADVICE


def test_the_picture_shows_the_stored_figures(tmp_path: Path) -> None:
    results = load_results("comparison")
    picture.draw_comparison(results, tmp_path / "new.png")
    with Image.open(pages.PICTURE) as stored, Image.open(tmp_path / "new.png") as new:
        assert stored.info[picture.DIGEST_KEY] == new.info[picture.DIGEST_KEY], ADVICE


@pytest.mark.parametrize(
    "name",
    ["DEFAULT_UPLINK", "DEFAULT_DOWNLINK", "MOMENTUM_UPLINK", "MOMENTUM_DOWNLINK"],
)
def test_a_changed_default_outdates_the_stored_runs(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(defaults, name, "sign()")
    assert load_results("privacy").list_missing() == BENCHMARKS["privacy"].runs


def test_runs_are_paired_whatever_order_they_end_in(tmp_path: Path) -> None:
    path, runs = tmp_path / "runs.json", pair_runs([{"seed": 0}, {"seed": 1}])
    for i, size in (3, 30.0), (0, 100.0), (1, 10.0):
        Results(path, runs).add(runs[i], {"up": size}, 0.5)
    assert Results(path, runs).list_missing() == [{"seed": 1, "compressed": False}]
    results = Results(path, runs)
    results.add(runs[2], {"up": 300.0}, 0.5)
    assert results.subtract_plain("up") == [-90.0, -270.0]
    assert (results.compute_ratio("up"), results.minutes) == (10.0, 2.0)
    assert Results(path, runs[:2]).select("up") == [100.0, 10.0]


def test_an_unknown_benchmark_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        command.main(["nope"])
    assert "expected one of comparison, training" in capsys.readouterr().err


@pytest.mark.slow
def test_a_stored_run_can_be_reproduced() -> None:
    """Fails if a change other than of the defaults moves the results."""
    run = {"task": "lr_decay", "seed": 100, "compressed": True}
    found, stored = training.measure(**run), load_results("training")
    for name in "up", "down":
        assert found[name] == pytest.approx(stored.average(name, **run), rel=0.05)
    assert found["accuracy"] == pytest.approx(stored.average("accuracy", **run), abs=2)
