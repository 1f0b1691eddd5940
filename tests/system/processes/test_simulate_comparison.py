"""A comparison runs and resumes from the command line."""

from pathlib import Path

from simulations.report.summary import read_summaries
from tests.support.simulation_runs import run


def test_comparison_runs_and_resumes_from_the_command_line(tmp_path: Path) -> None:
    arguments = (
        *("--engine", "loopback", "--num-clients", "3", "--num-rounds", "1"),
        *("--model", "logistic", "--set", "train-samples=60", "--name", "own"),
    )
    both = ("--uplink", "sign()", "--uplink", "topk(fraction=0.1) >> natural()")
    ended = run(tmp_path, *arguments, *both)
    assert ended.exit_code == 0, ended
    assert "Runs to execute: 2 (settings: 2)." in ended.stdout
    # Resuming adds a row and keeps the others, but rejects incomparable settings.
    ended = run(tmp_path, *arguments, "--uplink", "f16()", "--resume")
    assert ended.exit_code == 0, ended
    root = tmp_path / "runs" / "own"
    found = [summary.name for summary in read_summaries(root)]
    assert found == ["sign()", "topk(fraction=0.1) >> natural()", "f16()"]
    ended = run(tmp_path, *arguments, *both, "--resume", "--set", "lr=0.7")
    assert ended.exit_code == 1
    assert "a different lr (0.1, now 0.7)" in ended.stderr
