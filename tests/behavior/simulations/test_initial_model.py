"""``initial-model = "seed"``: clients build the initial model themselves."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from flwr.app import Message

from fl_lowrank.tools.testing import LoopbackGrid
from simulations import client_app
from simulations.config import Settings
from simulations.messages.task_spec import TaskSpec
from simulations.server_app import run_federated
from simulations.storage.results import Round, RunFolder

SEEDED = Settings(
    model="mlp",
    train_samples=200,
    num_rounds=3,
    fraction_evaluate=0.0,
    initial_model="seed",
)


def train(
    folder: Path,
    settings: Settings,
    monkeypatch: pytest.MonkeyPatch,
    other_from_exchange: int | None = None,
) -> list[Round]:
    """Train three clients; one may build a model that differs in the last bit."""
    settings = replace(settings, out=str(folder))
    grid = LoopbackGrid(client_app.app, 3, run_config=settings.to_run_config())
    build, receivers = TaskSpec.build_model, list[Message]()
    grid.on_request = receivers.append

    def build_elsewhere(spec: TaskSpec, settings: Settings) -> torch.nn.Module:
        model = build(spec, settings)
        is_due = grid.exchange >= (other_from_exchange or float("inf"))
        if is_due and receivers[-1].metadata.dst_node_id == grid.node_ids[0]:
            for x in model.parameters():
                x.data = torch.nextafter(x.data, torch.ones(()))
        return model

    with monkeypatch.context() as patch:
        patch.setattr(TaskSpec, "build_model", build_elsewhere)
        run_federated(grid, settings)
    return RunFolder(folder).read_rounds()[1:]


def test_the_initial_model_is_not_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seeded = train(tmp_path / "a", SEEDED, monkeypatch)
    sent = train(tmp_path / "b", replace(SEEDED, initial_model="sent"), monkeypatch)
    assert seeded[0]["bytes_down"] < sent[0]["bytes_down"] / 10
    assert [entry["num_replies"] for entry in seeded] == [3, 3, 3]
    assert seeded[-1]["loss"] == pytest.approx(sent[-1]["loss"], rel=0.02)


@pytest.mark.parametrize(
    "exchange",
    [1, 3],
    ids=["at registration", "after registration"],
)
def test_client_with_a_different_initial_model_is_sent_the_model(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    exchange: int,
) -> None:
    # As on a SuperNode; simulated clients keep the arrays that they have registered.
    monkeypatch.setattr("fl_lowrank.clients.initial_arrays.is_deployed", lambda: True)
    rounds = train(tmp_path, SEEDED, monkeypatch, exchange)
    assert [entry["num_replies"] for entry in rounds] == [3, 3, 3]
    assert rounds[-1]["bytes_down"] < rounds[-1]["bytes_down_dense"] / 3
    assert rounds[-1]["loss"] < rounds[0]["loss"]
