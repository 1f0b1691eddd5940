"""Comparisons of custom settings, from the command line to the report."""

import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from rich.console import Console

from fl_lowrank.defaults import DEFAULT_UPLINK
from simulations.errors import SimulationError
from simulations.experiments import EXPERIMENTS
from simulations.report.main import write_report
from simulations.report.summary import read_summaries
from simulations.runner.arguments import read_arguments
from simulations.runner.gpus import gpu_share
from simulations.storage.results import RunFolder


def rows(*arguments: str) -> list[tuple[str, str]]:
    found = read_arguments(arguments).runs
    return [(run.setting, run.name) for run in found]


def test_values_given_several_times_are_compared_over_seeds() -> None:
    assert rows(
        "--uplink", "sign()", "--uplink", "topk(k=9) >> f16()", "--seeds", "2"
    ) == [
        ("sign()", "sign/seed-0"),
        ("sign()", "sign/seed-1"),
        ("topk(k=9) >> f16()", "topk-k=9-f16/seed-0"),
        ("topk(k=9) >> f16()", "topk-k=9-f16/seed-1"),
    ]


def test_all_combinations_are_compared() -> None:
    parsed = read_arguments(
        [
            *("--feedback", "ef", "--feedback", "ef21", "--seed", "5"),
            *("--set", "lr=0.1", "--set", "lr=0.2", "--set", "batch-size=8"),
        ]
    )
    assert {run.setting for run in parsed.runs} == {
        f"{lr}, feedback={feedback}"
        for lr in ("lr=0.1", "lr=0.2")
        for feedback in ("ef", "ef21")
    }
    found = {(r.settings.lr, r.settings.feedback) for r in parsed.runs}
    assert found == {(0.1, "ef"), (0.2, "ef"), (0.1, "ef21"), (0.2, "ef21")}
    assert {(r.settings.seed, r.settings.batch_size) for r in parsed.runs} == {(5, 8)}
    assert parsed.compared == {"lr", "feedback"}


def test_experiment_can_vary_only_what_its_settings_share() -> None:
    arguments = ("digits-compare", "--seeds", "1", "--set", "lr=0.1", "--set", "lr=0.2")
    assert [setting for setting, _ in rows(*arguments)] == [
        *("identity, lr=0.1", "identity, lr=0.2"),
        *("default, lr=0.1", "default, lr=0.2"),
    ]
    with pytest.raises(SimulationError, match=r"--uplink would override .* identity"):
        rows("digits-compare", "--uplink", "sign()", "--uplink", "f16()")


def test_the_uplink_auto_is_the_default_and_labelled_so() -> None:
    flags = "--uplink", "auto", "--uplink", "sign()"
    assert [setting for setting, _ in rows(*flags)] == ["default", "sign()"]
    assert rows(*flags, "--preset", "compact")[0][0] == "compact"
    assert read_arguments(flags).runs[0].settings == read_arguments([]).runs[0].settings


def test_the_help_describes_each_experiment(capsys) -> None:
    with pytest.raises(SystemExit):
        read_arguments(["--help"])
    lines = [line.split(maxsplit=1) for line in capsys.readouterr().out.splitlines()]
    assert all([name, x.description] in lines for name, x in EXPERIMENTS.items())


def test_single_setting_is_named_after_its_uplink() -> None:
    found = rows("--seeds", "2", "--seed", "3", "--uplink", "sign()")
    assert found == [("sign()", "sign/seed-3"), ("sign()", "sign/seed-4")]


def test_similar_spec_strings_get_separate_folders() -> None:
    found = rows("--uplink", "topk(k=9)", "--uplink", "*: topk(k=9)")
    assert len({name for _, name in found}) == 2


def test_the_last_value_wins_for_settings_that_are_not_compared() -> None:
    arguments = ("--num-rounds", "3", "--num-rounds", "7", "--uplink", "f16()")
    (only,) = read_arguments([*arguments, "--uplink", "f16()"]).runs
    assert only.settings.num_rounds == 7


@pytest.mark.parametrize("num_clients", [2, 3, 5, 7, 10, 64, 100])
@pytest.mark.parametrize("num_gpus", [1, 2, 4])
def test_gpu_share_fits_the_requested_number_of_clients(
    num_clients: int, num_gpus: int
) -> None:
    """Check both Flower's float32 division and Ray's units of 1/10,000 GPU."""
    stored = float(np.float32(gpu_share(1 / num_clients)))
    assert int(num_gpus / stored) == num_gpus * num_clients
    assert num_clients * round(stored * 10_000) <= 10_000


def test_the_spec_string_of_the_default_keeps_its_own_label() -> None:
    """Earlier releases named its folder so, and a resume must find that folder."""
    options = {"uplink": ["auto", DEFAULT_UPLINK]}
    experiment = EXPERIMENTS["digits"].comparing(options)
    assert list(experiment.settings) == ["default", DEFAULT_UPLINK]


@pytest.mark.parametrize(
    ("version", "expected"), [("0.12.0", "auto"), ("0.13.0", DEFAULT_UPLINK)]
)
def test_the_spec_string_of_the_default_meant_auto_in_earlier_releases(
    version, expected, tmp_path
) -> None:
    config = {
        "run_config": {"uplink": DEFAULT_UPLINK},
        "versions": {"fl-lowrank": version},
    }
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / "config.json").write_text(json.dumps(config))
    stored = RunFolder(tmp_path / "old").read("config.json")["run_config"]
    assert stored["uplink"] == expected
    place = ["--out", str(tmp_path), "--name", "old", "--resume"]
    (run,) = read_arguments([*place, "--uplink", DEFAULT_UPLINK]).runs
    assert run.settings.uplink == expected


def write(folder: Path, num_rounds: int, accuracy: float = 0.5, **config: Any) -> None:
    found = RunFolder.named(str(folder))
    run_config = {"num-rounds": 4, "dataset": "digits", "uplink": "f16()", **config}
    (folder / "config.json").write_text(json.dumps({"run_config": run_config}))
    (folder / "partition.json").write_text('{"num_clients": 3}')
    for number in range(num_rounds + 1):
        entry = {"round": number, "accuracy": accuracy, "bytes_up": 1000 * number}
        found.append_round(entry | {"bytes_down": 4000 * number})


def reported(root: Path, width: int = 200) -> str:
    text = io.StringIO()
    write_report(root, Console(file=text, width=width))
    return text.getvalue()


def test_report_notes_differences_between_rows(tmp_path: Path) -> None:
    write(tmp_path / "a" / "seed-0", 4)
    write(tmp_path / "b" / "seed-0", 2, downlink="ecsq(nmse=0.2)")
    shown = reported(tmp_path)
    assert "b: only 2 of 4 rounds were completed." in shown
    assert "The rows differ in number of rounds: 4 (a); 2 (b)." in shown
    assert shown.count("downlink ecsq(nmse=0.2)") == 2  # once per table
    assert "number of clients" not in shown
    write(tmp_path / "b" / "seed-0", 4)
    assert "differ" not in reported(tmp_path)


def test_the_report_notes_settings_changed_on_resume(tmp_path: Path) -> None:
    write(tmp_path, 4, uplink="sign()")
    config = json.loads((tmp_path / "config.json").read_text())
    before = {"run_config": config["run_config"] | {"uplink": "f16()"}, "since": 0}
    config |= {"since": 3, "earlier": [before | {"num_clients": 3}]}
    (tmp_path / "config.json").write_text(json.dumps(config))
    shown = reported(tmp_path)
    assert "f16(), then sign()" in shown
    assert "until round 2 the run had uplink 'f16()', now 'sign()'" in shown


def test_the_report_of_the_default_fits_80_columns(tmp_path: Path) -> None:
    write(tmp_path, 4, uplink=DEFAULT_UPLINK)
    initial, *later = RunFolder(tmp_path).read_rounds()
    RunFolder(tmp_path).write_rounds([initial | {"accuracy": 0.1}, *later])
    shown = reported(tmp_path, width=80)
    labels = [line.split("│")[0].strip() for line in shown.splitlines() if "│" in line]
    assert labels == ["default", "default"]  # one line in each table
    assert "to 50%" in shown  # the heading is not cut off
    assert max(map(len, shown.splitlines())) <= 80


def test_old_files_with_a_missing_or_repeated_round_are_read(tmp_path: Path) -> None:
    """Earlier releases could skip or repeat a round when a run was resumed."""
    write(tmp_path, 4)
    path = tmp_path / "rounds.jsonl"
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join([*lines[:2], *lines[3:], lines[4]]))
    (summary,) = read_summaries(tmp_path)
    assert summary.evaluated_rounds.tolist() == [0, 1, 3, 4]
    assert summary.bytes_up == 1000 + 3000 + 4000


@pytest.mark.parametrize(
    "names", [["[bold]x", "*.bias: f16()"], [f"n{i}" for i in range(12)]]
)
@pytest.mark.parametrize("num_rounds", [1, 60])
def test_plot_is_drawn_for_unusual_names_and_lengths(
    names: list[str], num_rounds: int, tmp_path: Path
) -> None:
    for i, name in enumerate(names):
        write(tmp_path / name / "seed-0", num_rounds, 0.9 - i / 100)
    shown = reported(tmp_path)
    assert all(name in shown for name in names)
    assert (tmp_path / "plot.png").stat().st_size > 10_000
