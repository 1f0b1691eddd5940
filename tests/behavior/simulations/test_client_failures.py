"""A client's exception ends a simulated run; faults do not, and show in the report."""

import itertools
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults
from simulations import client_app, server_app
from simulations.config import Settings
from simulations.messages.client_failures import ClientError
from simulations.report.notes import notes
from simulations.report.summary import read_summaries
from simulations.runner.in_process import train_over_loopback
from simulations.storage.results import RunFolder

IMPORTANCE = "md_weighted_greedy(fraction=0.15, steps=2)"


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return Settings(
        train_samples=60,
        partition="iid",
        model="logistic",
        uplink="topk(fraction=0.1)",
        downlink="identity()",
        num_rounds=3,
        local_steps=1,
        concurrency=2,
        buffer_size=2,
        out=str(tmp_path),
        checkpoint=str(tmp_path / "run.ckpt"),
    )


def fail_once(monkeypatch, name: str, call: int, error: Exception) -> None:
    """Make a function of the ClientApp raise in one of its calls, counted from 1."""
    function, calls = getattr(client_app, name), itertools.count(1)

    def call_or_fail(*arguments, **options):
        if next(calls) == call:
            raise error
        return function(*arguments, **options)

    monkeypatch.setattr(client_app, name, call_or_fail)


def read_notes(settings: Settings) -> str:
    return "\n".join(notes(read_summaries(Path(settings.out))))


@pytest.mark.parametrize(
    ("changes", "name", "call"),
    [
        ({}, "train_locally", 1),
        ({}, "train_locally", 5),
        ({"uplink": "none"}, "train_locally", 5),
        ({"strategy": "fedbuff"}, "train_locally", 5),
        ({"client_speed": 10.0}, "train_locally", 5),
        ({}, "evaluate", 2),
        ({"uplink": IMPORTANCE}, "loss_gradient", 1),
    ],
    ids=str,
)
def test_one_exception_ends_the_run_which_then_resumes(
    changes, name, call, settings, monkeypatch
):
    settings, folder = replace(settings, **changes), RunFolder(Path(settings.out))
    fail_once(monkeypatch, name, call, KeyError("weight"))
    with pytest.raises(ClientError, match=r"^a client raised KeyError: 'weight'$"):
        train_over_loopback(2, settings)
    assert not folder.reaches({"round": 3})
    assert folder.read("error.json")["type"] == "ClientError"

    if not Path(settings.checkpoint).exists():
        folder.clear()  # as --resume does
    train_over_loopback(2, settings)
    assert [entry["round"] for entry in folder.read_rounds()] == [0, 1, 2, 3]
    assert "missing" not in read_notes(settings)


def test_a_full_gpu_in_the_importance_gradient_is_explained(settings, monkeypatch):
    fail_once(monkeypatch, "loss_gradient", 1, torch.OutOfMemoryError("CUDA"))
    with pytest.raises(ClientError, match=r"GPU memory: .* batch-size"):
        train_over_loopback(2, replace(settings, uplink=IMPORTANCE))


def test_a_deployment_outlasts_an_exception(settings, monkeypatch):
    monkeypatch.setattr(server_app, "is_deployed", lambda: True)
    fail_once(monkeypatch, "train_locally", 3, KeyError("weight"))
    train_over_loopback(2, settings)
    assert "1 missing and 0 rejected of 6 updates, in round 2;" in read_notes(settings)


@pytest.mark.parametrize("strategy", ["fedavg", "fedbuff"])
def test_the_report_counts_missing_and_rejected_updates(
    strategy, settings, monkeypatch
):
    settings = replace(settings, strategy=strategy, max_norm=1000.0)
    train_locally, calls = client_app.train_locally, itertools.count(1)

    def diverge(model, *arguments, **options):
        loss = train_locally(model, *arguments, **options)
        # The client withholds a NaN, and the server rejects a huge update.
        factor = {4: torch.nan, 6: 1e9}.get(next(calls), 1.0)
        next(model.parameters()).data.mul_(factor)
        return loss

    monkeypatch.setattr(client_app, "train_locally", diverge)
    train_over_loopback(3, replace(settings, num_rounds=4))
    assert "1 missing and 1 rejected of " in read_notes(settings)


def test_injected_faults_do_not_end_the_run(settings):
    # Exchanges 1 and 2 register the clients, and each further one is a round.
    settings = replace(settings, fraction_evaluate=0.0)
    script = {(4, 0): Fault(crash="before_save"), (5, 1): Fault(reply=())}
    faults = ScriptedFaults(script)
    config = settings.to_run_config()
    grid = LoopbackGrid(client_app.app, 3, run_config=config, faults=faults)
    server_app.run_federated(grid, settings)
    assert "2 missing and 0 rejected of 9 updates, in rounds 2, 3;" in read_notes(
        settings
    )
