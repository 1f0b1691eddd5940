"""The command for decentralized training runs, resumes and fails in parallel jobs."""

import os
from pathlib import Path

import pytest

from simulations.decentralised import main as command
from simulations.decentralised.driver import run_named
from simulations.decentralised.main import main
from simulations.decentralised.settings import DecentralisedSettings
from simulations.errors import SimulationError
from simulations.report.summary import read_summaries
from simulations.storage.results import RunFolder

_SMALL = ("--model", "logistic", "--epochs", "1", "--train-samples", "200")


def test_flags_without_an_experiment_start_a_single_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = [*_SMALL, "--topology", "cycle:5", "--batch-size", "8", "--name", "a"]
    compressed = ["--compressor", "randk(fraction=0.5)", "--gamma", "0.2"]
    assert main([*arguments, *compressed, "--out", str(tmp_path)]) == 0
    shown = capsys.readouterr().out
    assert "own: epoch 1, accuracy" in shown
    assert "MB per edge" in shown
    folder = RunFolder(tmp_path / "a" / "own" / "seed-0")
    (entry,) = folder.read_rounds()
    assert entry["step"] == 5
    assert len(entry["accuracy_agents"]) == 5
    assert entry["messages"] == 5 * 10
    graph = folder.read("partition.json")
    assert graph is not None
    assert graph["samples"] == [40] * 5
    assert graph["gamma"] == 0.2
    config = folder.read("config.json")
    assert config is not None
    assert config["run_config"]["topology"] == "cycle:5"
    for picture in ("curves.png", "graph-own.png"):
        assert (tmp_path / "a" / picture).stat().st_size > 10_000
    # An existing run is not overwritten.
    assert main([*arguments, "--out", str(tmp_path)]) == 1
    assert "holds another run already" in capsys.readouterr().err


def test_experiment_runs_its_settings_in_parallel(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["digits", *_SMALL, "--only", "single,gossip-2", "--num-jobs", "2"]
    more = ["--max-steps", "2", "--out", str(tmp_path)]
    assert main([*arguments, *more, "--name", "b"]) == 0
    results = {result.name: result for result in read_summaries(tmp_path / "b")}
    assert set(results) == {"single", "gossip-2"}
    assert results["single"].column("bytes").tolist() == [0]
    assert results["gossip-2"].column("messages").tolist() == [2 * 2 * 2]
    assert (tmp_path / "b" / "graph-gossip-2.png").is_file()
    assert not (tmp_path / "b" / "graph-single.png").exists()


def test_experiment_resumes_where_it_stopped(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    one = ["digits", *_SMALL, "--max-steps", "2", "--batch-size", "4"]
    place = ["--out", str(tmp_path), "--name", "c", "--resume"]
    assert main([*one, *place, "--only", "gossip-2"]) == 0
    done = RunFolder(tmp_path / "c" / "gossip-2" / "seed-0")
    (before,) = done.read_rounds()
    assert main([*one, *place, "--only", "gossip-2,consensus"]) == 0
    assert done.read_rounds() == [before]
    assert [r.name for r in read_summaries(tmp_path / "c")] == ["gossip-2", "consensus"]
    # An incomplete run starts again.
    (tmp_path / "c" / "consensus" / "seed-0" / "rounds.jsonl").write_text("")
    assert main([*one, *place, "--only", "consensus"]) == 0
    (entry,) = RunFolder(tmp_path / "c" / "consensus" / "seed-0").read_rounds()
    assert entry["step"] == 2
    assert main([*one, *place, "--only", "gossip-2", "--lr", "0.3"]) == 1
    assert "holds a run with a different lr" in capsys.readouterr().err
    assert done.read_rounds() == [before]
    # A finished run is also kept if its folder was renamed.
    (tmp_path / "c").rename(tmp_path / "moved")
    place[place.index("c")] = "moved"
    assert main([*one, *place, "--only", "gossip-2"]) == 0
    moved = RunFolder(tmp_path / "moved" / "gossip-2" / "seed-0")
    assert moved.read_rounds() == [before]


@pytest.mark.parametrize("num_jobs", ["1", "2"])
def test_a_run_that_diverges_does_not_hide_the_others(
    num_jobs: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    arguments = ["digits", "--only", "compressed,single", "--model", "logistic"]
    arguments += ["--lr", "1e38", "--warmup-epochs", "0", "--max-steps", "9"]
    arguments += ["--num-jobs", num_jobs]
    assert main([*arguments, "--out", str(tmp_path), "--name", "x"]) == 1
    output = capsys.readouterr()
    assert "compressed/seed-0: diverged in step" in output.err
    assert "use a smaller --lr or --gamma" in output.err
    assert "single" in output.out
    assert (tmp_path / "x" / "curves.png").exists()


def fail_in_two_ways(settings: DecentralisedSettings) -> None:
    name = Path(settings.out).parent.name
    if name == "single":
        os._exit(9)
    if name == "compressed":
        raise SimulationError("expected more luck.")
    run_named(settings)


def test_other_jobs_finish_after_an_error_or_the_death_of_a_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["digits", *_SMALL, "--only", "single,compressed,gossip-2"]
    arguments += ["--max-steps", "2", "--out", str(tmp_path), "--name", "x"]
    with monkeypatch.context() as patch:
        patch.setattr(command, "run_named", fail_in_two_ways)
        assert main([*arguments, "--num-jobs", "2"]) == 1
    errors = capsys.readouterr().err
    assert "seed-0: the run's process ended with code 9." in errors
    assert "expected more luck." in errors
    assert [x.name for x in read_summaries(tmp_path / "x")] == ["gossip-2"]
    assert main([*arguments, "--resume"]) == 0
    assert len(read_summaries(tmp_path / "x")) == 3
