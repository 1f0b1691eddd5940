"""Resuming stopped runs and moved folders neither loses nor mixes results."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from flwr.app import Message

from fl_lowrank.tools.testing import LoopbackGrid
from simulations.client_app import app as client_app
from simulations.config import Settings, default_run_config
from simulations.errors import SimulationError
from simulations.runner.arguments import read_arguments
from simulations.runner.planning import Action, plan_runs
from simulations.runner.resuming import RequestedRun, read_existing_runs
from simulations.server_app import run_federated
from simulations.storage.results import Round, RunFolder

SMALL = {"train-samples": 100, "local-epochs": 1, "model": "logistic", "num-rounds": 4}


class Killed(Exception):
    """Simulates the signal that kills the server."""


def run_until(settings: Settings, stop_in: int | None = None) -> None:
    """Run to the end, or to the first evaluate message of a round."""
    grid = LoopbackGrid(client_app, 3, run_config=settings.to_run_config())

    def watch(message: Message) -> None:
        config = message.content.config_records.get("config", {})
        kind = message.metadata.message_type
        if kind == "evaluate" and config.get("server-round") == stop_in:
            raise Killed

    grid.on_request = watch
    run_federated(grid, settings)


def in_folder(folder: Path, **changes: Any) -> Settings:
    places = {"out": str(folder / "run"), "checkpoint": str(folder / "run.ckpt")}
    settings = Settings.from_run_config(default_run_config() | SMALL | places)
    return replace(settings, fraction_evaluate=0.5, **changes)


def round_metrics(folder: Path) -> list[Round]:
    """Return the round numbers, bytes and reply counts of a run."""
    keys = ("round", "bytes_up", "bytes_down", "num_replies")
    rounds = RunFolder(folder / "run").read_rounds()
    assert all("accuracy" in entry for entry in rounds)
    return [{key: entry[key] for key in keys} for entry in rounds]


@pytest.mark.parametrize("stop_in", [1, 2, 4])
def test_no_round_is_lost_between_aggregation_and_evaluation(
    stop_in: int, tmp_path: Path
) -> None:
    uninterrupted, stopped = tmp_path / "whole", tmp_path / "stopped"
    for folder in (uninterrupted, stopped):
        folder.mkdir()
    run_until(in_folder(uninterrupted))
    with pytest.raises(Killed):
        run_until(in_folder(stopped), stop_in)
    assert len(RunFolder(stopped / "run").read_rounds()) == stop_in
    run_until(in_folder(stopped))
    assert [entry["round"] for entry in round_metrics(stopped)] == [0, 1, 2, 3, 4]
    # The resumed clients start with empty residuals, so the bytes differ slightly.
    for mine, other in zip(
        round_metrics(stopped), round_metrics(uninterrupted), strict=True
    ):
        assert mine["num_replies"] == other["num_replies"]
        assert mine["bytes_up"] == pytest.approx(other["bytes_up"], rel=0.2)
    assert RunFolder(stopped / "run").read("error.json") is None


def test_an_older_checkpoint_counts_no_round_twice(tmp_path: Path) -> None:
    settings = in_folder(tmp_path)
    run_until(replace(settings, num_rounds=2))
    older = Path(settings.checkpoint).read_bytes()
    run_until(settings)
    Path(settings.checkpoint).write_bytes(older)
    # Simulate a kill in the middle of a write.
    with (tmp_path / "run" / "rounds.jsonl").open("a") as file:
        file.write('{"round": 5, "by')
    run_until(settings)
    assert [entry["round"] for entry in round_metrics(tmp_path)] == [0, 1, 2, 3, 4]


def test_a_new_folder_gets_all_rounds_of_the_checkpoint(tmp_path: Path) -> None:
    settings = in_folder(tmp_path)
    run_until(replace(settings, num_rounds=3))
    before = round_metrics(tmp_path)
    (tmp_path / "run").rename(tmp_path / "old")
    run_until(settings)
    assert round_metrics(tmp_path)[:4] == before


def test_a_new_run_does_not_mix_with_another(tmp_path: Path) -> None:
    settings = in_folder(tmp_path)
    run_until(replace(settings, num_rounds=1))
    before = round_metrics(tmp_path)
    Path(settings.checkpoint).unlink()
    with pytest.raises(SimulationError, match="holds the rounds of another run"):
        run_until(settings)
    assert round_metrics(tmp_path) == before


def test_config_says_which_rounds_had_which_settings(tmp_path: Path) -> None:
    settings = in_folder(tmp_path)
    run_until(replace(settings, num_rounds=4, uplink="topk(fraction=0.5)"), None)
    config = RunFolder(tmp_path / "run").read("config.json")
    assert config is not None
    assert "earlier" not in config
    run_until(replace(settings, num_rounds=6, uplink="topk(fraction=0.1)"))
    run_until(replace(settings, num_rounds=6, uplink="topk(fraction=0.1)"))
    config = RunFolder(tmp_path / "run").read("config.json")
    assert config is not None
    assert config["run_config"]["uplink"] == "topk(fraction=0.1)"
    assert config["since"] == 5
    (earlier,) = config["earlier"]
    assert earlier["run_config"]["uplink"] == "topk(fraction=0.5)"
    assert (earlier["since"], earlier["num_clients"]) == (0, 3)


def with_new_setting(run_config: Mapping[str, Any]) -> dict[str, Any]:
    """Add the default of a setting that the stored runs do not have yet."""
    return {"new": 1, **run_config}


def write_run(folder: Path, num_clients: int = 3, **settings: Any) -> None:
    folder.mkdir(parents=True)
    config = {"uplink": "a", "lr": 0.1, "seed": 0, "out": str(folder), **settings}
    (folder / "config.json").write_text(json.dumps({"run_config": config}))
    partition = {"num_clients": num_clients}
    (folder / "partition.json").write_text(json.dumps(partition))
    RunFolder(folder).append_round({"round": 2})


def requested_run(folder: Path, num_clients: int = 3, **settings: Any) -> RequestedRun:
    config = {"uplink": "a", "lr": 0.1, "seed": 0, "out": str(folder), "new": 1}
    config |= {**settings, "num-clients": num_clients}
    return RequestedRun(folder, config, {"round": 2})


def list_actions(runs: list[RequestedRun], root: Path) -> list[Action]:
    existing = read_existing_runs(root, with_new_setting)
    return [step.action for step in plan_runs(runs, root, existing, ["uplink"])]


@pytest.mark.parametrize(
    ("name", "changes", "differs"),
    [
        ("a/seed-0", {"num_clients": 5}, r"num-clients \(3, now 5\)"),
        ("a/seed-0", {"seed": 1}, r"seed \(0, now 1\)"),
        ("a/seed-1", {"seed": 1, "uplink": "b"}, r"uplink \('a', now 'b'\)"),
        ("a/seed-1", {"seed": 1, "num_clients": 5}, r"num-clients \(3, now 5\)"),
        ("b/seed-0", {"uplink": "b", "lr": 0.2}, r"lr \(0.1, now 0.2\)"),
        ("b/seed-0", {"uplink": "b", "num_clients": 5}, r"num-clients \(3, now 5\)"),
        ("b/seed-0", {"new": 2}, r"new \(1, now 2\)"),
        ("", {}, "holds a single run|which cannot share its folder"),
    ],
)
def test_resuming_rejects_incomparable_runs(
    name: str, changes: dict[str, Any], differs: str, tmp_path: Path
) -> None:
    write_run(tmp_path / "a" / "seed-0")
    before = (tmp_path / "a" / "seed-0" / "rounds.jsonl").read_bytes()
    with pytest.raises(SimulationError, match=differs):
        list_actions([requested_run(tmp_path / name, **changes)], tmp_path)
    assert (tmp_path / "a" / "seed-0" / "rounds.jsonl").read_bytes() == before


def test_comparable_runs_resume_in_a_moved_folder(tmp_path: Path) -> None:
    write_run(tmp_path / "old" / "a" / "seed-0")
    (tmp_path / "old").rename(tmp_path / "new")
    root = tmp_path / "new"
    runs = [
        requested_run(root / "a" / "seed-0"),
        requested_run(root / "a" / "seed-1", seed=1),
        requested_run(root / "b" / "seed-0", uplink="b"),
    ]
    assert list_actions(runs, root) == [Action.KEEP, Action.START, Action.START]


def test_finished_run_resumes_if_more_rounds_are_requested(tmp_path: Path) -> None:
    write_run(tmp_path / "run")
    run = requested_run(tmp_path / "run")
    assert list_actions([run], run.folder) == [Action.KEEP]
    longer = replace(run, last={"round": 3})
    assert list_actions([longer], run.folder) == [Action.REPLACE]


def test_a_flag_of_the_resume_overrides_the_stored_one(simulate, monkeypatch):
    monkeypatch.setattr("simulations.runner.arguments.count_cores", lambda: 8)
    task = "--model logistic --train-samples 40 --num-clients 2 --uplink none"
    simulate(f"{task} --engine loopback --num-rounds 1 --num-jobs 4 --name a")
    resume = ["--name", "a", "--resume"]
    assert read_arguments(resume).num_jobs == 4
    assert read_arguments([*resume, "--num-jobs", "2"]).num_jobs == 2
