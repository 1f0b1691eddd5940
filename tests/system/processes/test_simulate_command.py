"""``python -m simulations`` in a process of its own: files, resumes and signals."""

import re
import signal
from pathlib import Path

import pytest

from simulations.data import load_dataset
from simulations.data.dataset import DATA_VARIABLE
from simulations.runner.main import main
from simulations.storage.results import RunFolder
from tests.support.simulation_runs import Started, run

SMALL = (
    *("--engine", "loopback", "--num-clients", "3", "--num-rounds", "2"),
    *("--set", "train-samples=100"),
)


def test_run_from_another_folder_writes_its_results(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    outcome = run(tmp_path, *SMALL, "--name", "one")
    assert outcome.exit_code == 0, outcome
    assert "round 2/2" in outcome.stdout
    assert "Loading PyTorch" in outcome.stdout.splitlines()[0]
    assert re.search(r"after 2 rounds\.\nTraffic: .*\(plain Flower: ", outcome.stdout)
    folder = tmp_path / "runs" / "one"
    assert {path.name for path in folder.iterdir()} == {
        "client-state",
        "config.json",
        "log.txt",
        "model.pt",
        "partition.json",
        "partition.png",
        "plot.pdf",
        "plot.png",
        "protocol.txt",
        "request.json",
        "rounds.jsonl",
        "run.ckpt",
        "run.ckpt.references",
        "summary.csv",
        "time.json",
        "traffic.pdf",
        "traffic.png",
        "uplink.pdf",
        "uplink.png",
    }
    assert len(RunFolder(folder).read_rounds()) == 3
    assert not outcome.processes_left()
    assert main([*SMALL, "--name", "one", "--out", str(tmp_path / "runs")]) == 1
    assert "holds another run already" in capsys.readouterr().err


def test_experiment_resumes_only_its_incomplete_run(tmp_path: Path) -> None:
    arguments = ("digits-compare", *SMALL, "--out", "here", "--name", "d")
    outcome = run(tmp_path, *arguments)
    assert outcome.exit_code == 0, outcome
    root = tmp_path / "here" / "d"
    files = {path: path.read_bytes() for path in root.rglob("rounds.jsonl")}
    assert len(files) == 6
    rows = [line for line in outcome.stdout.splitlines() if "│" in line]
    assert len(rows) == 5, outcome.stdout  # two tables of two, and one difference
    assert all("±" in row for row in rows[:3])

    path = root / "identity" / "seed-1" / "rounds.jsonl"
    stopped = RunFolder(path.parent)
    before = stopped.read_rounds()
    path.write_bytes(b"".join(files.pop(path).splitlines(keepends=True)[:-1]))
    outcome = run(tmp_path, *arguments, "--resume")
    assert outcome.exit_code == 0, outcome
    assert "identity/seed-1: round 2/2" in outcome.stdout
    assert outcome.stdout.count("round 2/2") == 1
    assert len([line for line in outcome.stdout.splitlines() if "│" in line]) == 5
    again = [entry["accuracy"] for entry in stopped.read_rounds()]
    assert again == [entry["accuracy"] for entry in before]

    other = run(tmp_path, *arguments, "--resume", "--set", "lr=0.3")
    assert other.exit_code == 1
    assert "holds a run with a different lr" in other.stderr
    assert {path: path.read_bytes() for path in files} == files


def test_missing_data_error_resolves_the_folder_against_the_working_directory(
    tmp_path: Path,
) -> None:
    outcome = run(
        tmp_path,
        *(*SMALL, "--dataset", "fashion-mnist", "--model", "cnn"),
        environment={DATA_VARIABLE: "my-data"},
    )
    assert outcome.exit_code == 1
    assert outcome.stderr.startswith("Error: Fashion-MNIST not found")
    assert str(tmp_path / "my-data" / "fashion-mnist") in outcome.stderr
    assert len(outcome.stderr.splitlines()) == 1
    assert not outcome.processes_left()


def test_a_killed_process_is_an_error(tmp_path: Path) -> None:
    started = Started(
        tmp_path, *SMALL, "--num-rounds", "500", "--name", "k", environment=None
    )
    started.wait_for(tmp_path / "runs" / "k" / "rounds.jsonl")
    started.training().kill()
    outcome = started.wait()
    assert outcome.exit_code == 1
    assert "ended with code -9 without giving a reason" in outcome.stderr
    assert not outcome.processes_left()


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (15, 143)])
def test_signals_stop_everything(tmp_path: Path, number: int, code: int) -> None:
    started = Started(
        tmp_path, *SMALL, "--num-rounds", "500", "--name", "s", environment=None
    )
    started.wait_for(tmp_path / "runs" / "s" / "rounds.jsonl")
    started.process.send_signal(number)
    outcome = started.wait()
    assert outcome.exit_code == code
    assert "Traceback" not in outcome.stderr
    assert not outcome.processes_left()


def test_missing_data_is_reported_before_flower_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path / "none"))
    load_dataset.cache_clear()
    arguments = ["--dataset", "fashion-mnist", "--out", str(tmp_path), "--name", "a"]
    assert main(arguments) == 1
    found = capsys.readouterr()
    assert "Starting Flower" not in found.out
    assert DATA_VARIABLE in found.err
    assert not (tmp_path / "a").exists()
