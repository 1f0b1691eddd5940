"""Decentralized training through Flower gives the results of the local driver."""

from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import ArrayRecord
from rich.console import Console

from fl_lowrank.tools.testing import LoopbackGrid
from simulations.client_app import app
from simulations.config import Settings, default_run_config
from simulations.decentralised.driver import LocalTraining
from simulations.errors import SimulationError
from simulations.report.main import write_report
from simulations.server_app import run_federated
from simulations.storage.results import Round, RunFolder
from tests.support.simulation_runs import (
    ROUNDED,
    decentralised_in_process,
)

COMMON = "--train-samples 240 --batch-size 8 --device cpu"
TOPK = "--compressor 'topk(fraction=0.2) >> natural()' --gamma 0.3"
#: Settings for which the models must be bitwise equal.
CASES = {
    "consensus": "--model logistic --max-steps 7",
    "network": "--model digits-cnn-bn --max-steps 4",
    "recomputed": "--model digits-cnn-bn --statistics recomputed --max-steps 2",
    "seldom": "--model logistic --mix-every 3 --max-steps 8",
    "unequal": "--model logistic --train-periods 1,1,2,2 --mix-periods 1,1,2,2 "
    "--max-steps 7",
    "gossip": "--model logistic --method gossip --max-steps 5",
    "matching": "--model digits-cnn-bn --method gossip --gossip-draw matching "
    "--max-steps 3",
    "compressed": f"--model logistic {TOPK} --max-steps 6",
    "in float64": f"--model digits-cnn-bn --precision float64 {TOPK} --max-steps 3",
}


def settings_for(text: str, **changes: Any) -> Settings:
    run_config = {"decentralised": f"{COMMON} {text}", **changes}
    return Settings.from_run_config(default_run_config() | run_config)


def in_one_process(text: str) -> tuple[LocalTraining, Round]:
    training = decentralised_in_process(f"{COMMON} {text}")
    return training, training.measure()


@pytest.mark.parametrize("name", CASES)
def test_loopback_and_one_process_agree(name: str) -> None:
    text = CASES[name]
    alone, measured = in_one_process(text)
    settings = settings_for(text)
    strategy = LocalTraining(alone.settings).mixer.strategy
    grid = LoopbackGrid(app, 4, run_config=settings.to_run_config())
    initial = LocalTraining(alone.settings).clients
    start = initial.parameters[0].clone()
    result = strategy.start(
        grid, ArrayRecord(initial.model.state_dict()), alone.total_steps
    )
    found = [strategy.relay.rows.join(strategy.evaluation.models[i]) for i in range(4)]
    expected = torch.cat((alone.clients.parameters, alone.clients.statistics), dim=1)
    assert torch.equal(torch.stack(found), expected)
    moved = float((alone.clients.parameters - start).norm())
    assert moved > 1e-3 * float(alone.clients.parameters.norm())
    metrics = result.evaluate_metrics_clientapp[alone.total_steps]
    assert metrics["accuracy_agents"] == measured["accuracy_agents"]
    assert metrics["loss"] == pytest.approx(measured["loss"], rel=1e-6)
    assert metrics["messages"] == measured["messages"]
    distance = metrics["consensus_distance"]
    assert distance == pytest.approx(measured["consensus_distance"], rel=1e-4)
    # With Flower, BatchNorm statistics are encoded separately, which adds a header.
    spare = 40 * measured["messages"] * bool(initial.statistics.shape[1])
    assert 0 <= metrics["bytes"] - measured["bytes"] <= spare


def test_run_writes_results_that_the_report_can_read(tmp_path: Path) -> None:
    text = "--model logistic --topology complete:3 --epochs 2 --batch-size 40"
    settings = settings_for(text, out=str(tmp_path / "run" / "seed-0"))
    grid = LoopbackGrid(app, 3, run_config=settings.to_run_config())
    result = run_federated(grid, settings)
    _, measured = in_one_process(text)
    folder = RunFolder(tmp_path / "run" / "seed-0")
    rounds = folder.read_rounds()
    assert [entry["round"] for entry in rounds] == [1.0, 2.0]
    same = measured.keys() - ROUNDED
    assert {k: rounds[-1][k] for k in same} == {k: measured[k] for k in same}
    assert rounds[-1]["loss"] == pytest.approx(measured["loss"], rel=1e-4)
    assert list(result.evaluate_metrics_serverapp) == [2, 4]
    write_report(tmp_path, Console(quiet=True))
    assert (tmp_path / "curves.png").stat().st_size > 0


def test_run_resumes_from_its_checkpoint(tmp_path: Path) -> None:
    for steps in (3, 7):
        text = f"--model logistic {TOPK} --max-steps {steps}"
        settings = settings_for(text, checkpoint=str(tmp_path / "c"))
        if steps == 3:
            grid = LoopbackGrid(app, 4, run_config=settings.to_run_config())
        result = run_federated(grid, settings)
    _, measured = in_one_process(text)
    assert list(result.train_metrics_clientapp) == list(range(1, 8))
    found = result.evaluate_metrics_clientapp[7]
    assert found["accuracy_agents"] == measured["accuracy_agents"]
    assert found["bytes"] == measured["bytes"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("digits", "must name one run, found 8"),
        ("--speed 3", "cannot be read"),
        ("digits --only gossip-2 --topology knot:3", "unknown topology 'knot'"),
    ],
)
def test_invalid_decentralised_arguments_are_rejected(text: str, message: str) -> None:
    run_config = default_run_config() | {"decentralised": text}
    settings = Settings.from_run_config(run_config)
    with pytest.raises(SimulationError, match=message):
        run_federated(LoopbackGrid(app, 4), settings)
