"""A user's strategy behaves in a simulation as in plain Flower, and repeatably."""

import json
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord
from flwr.clientapp import ClientApp

from fl_lowrank.strategies.checkpoint.progress import TrainingProgress
from fl_lowrank.tools.testing import LoopbackGrid
from simulations import client_app
from simulations.config import Settings
from simulations.models import build_model
from simulations.runner.in_process import train_over_loopback
from simulations.server.annealed import Annealed
from simulations.server.metrics import read_strategy_metrics
from simulations.server.rounds import RoundRecorder
from simulations.storage.results import RunFolder
from tests.support.own_strategies import Decaying

OWN = "tests.support.own_strategies"
SMALL = Settings(
    model="logistic", train_samples=80, local_steps=2, num_rounds=4, uplink="none"
)
UPLINKS = ["none", "identity()"]
DECAYING = replace(SMALL, strategy=f"{OWN}:Decaying", fraction_evaluate=1.0)


def train(folder: Path, settings: Settings, num_clients=2, **changes):
    """Start or resume a run, and return its lines from round 1 on."""
    places = {"out": str(folder), "checkpoint": str(folder / "run.ckpt")}
    train_over_loopback(num_clients, replace(settings, **places, **changes))
    return RunFolder(folder).read_rounds()[1:]


def train_until(last: int, folder: Path, settings: Settings):
    """Stop a run after the checkpoint of a round, and before its line."""
    close = RoundRecorder.close

    def stop(self, server_round, arrays):
        if server_round == last:
            raise KeyboardInterrupt
        return close(self, server_round, arrays)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RoundRecorder, "close", stop)
        with pytest.raises(KeyboardInterrupt):
            train(folder, settings)


def list_rates(lines):
    return [line["train_metrics"]["rate"] for line in lines]


def list_draws(lines):
    kinds = "train_metrics", "evaluate_metrics"
    return [x for line in lines for kind in kinds for x in line[kind]["draws"]]


@pytest.mark.parametrize("uplink", UPLINKS)
@pytest.mark.parametrize("is_resumed", [False, True])
def test_rates_metrics_and_model_are_those_of_plain_flower(
    uplink, is_resumed, tmp_path
):
    app = ClientApp()
    app.train()(client_app.train)
    app.evaluate()(client_app.evaluate_locally)
    grid = LoopbackGrid(app, 2, run_config=SMALL.to_run_config())
    initial = ArrayRecord(build_model("logistic", (1, 8, 8), 10, 0).state_dict())
    plain = Decaying().start(grid, initial, 4, train_config=ConfigRecord({"lr": 0.1}))

    settings = replace(DECAYING, uplink=uplink)
    if is_resumed:
        train_until(2, tmp_path, settings)
    lines = train(tmp_path, settings)

    trained, evaluated = plain.train_metrics_clientapp, plain.evaluate_metrics_clientapp
    assert list_rates(lines) == [metrics["rate"] for metrics in trained.values()]
    for line in lines:
        assert line["train_metrics"] == pytest.approx(dict(trained[line["round"]]))
        assert line["evaluate_metrics"] == pytest.approx(dict(evaluated[line["round"]]))
        assert line["dropped"] == 0  # the ledger's, not the strategy's
    model = torch.load(tmp_path / "model.pt")
    torch.testing.assert_close(model, plain.arrays.to_torch_state_dict())


def test_an_extended_schedule_keeps_the_strategys_factor(tmp_path):
    train(tmp_path, DECAYING, lr_end_factor=0.2, num_rounds=2)
    rates = list_rates(train(tmp_path, DECAYING, lr_end_factor=0.2))
    assert rates == pytest.approx([0.1, 0.02 * 0.7, 0.04 * 0.7, 0.02 * 0.49])


def test_a_checkpoint_without_a_factor_continues_with_the_schedule(tmp_path):
    def schedule_as_in_0_17(self, server_round, config):
        config["lr"] = DECAYING.lr_in(server_round)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Annealed, "_schedule_lr", schedule_as_in_0_17)
        train(tmp_path, DECAYING, num_rounds=2)
    rates = list_rates(train(tmp_path, DECAYING, num_rounds=5))
    assert rates == pytest.approx([0.1, 0.07, 0.1, 0.07, 0.07])


@pytest.mark.parametrize("uplink", UPLINKS)
def test_draws_follow_the_seed_and_the_round(uplink, tmp_path):
    settings = replace(SMALL, strategy=f"{OWN}:Drawing", uplink=uplink, num_rounds=3)
    whole = list_draws(train(tmp_path / "whole", settings))
    assert len(set(whole)) == len(whole) == 36
    train(tmp_path / "parts", settings, num_rounds=1)
    train_until(2, tmp_path / "parts", settings)
    assert list_draws(train(tmp_path / "parts", settings)) == whole
    assert set(whole).isdisjoint(list_draws(train(tmp_path / "b", settings, seed=1)))


@pytest.mark.parametrize("uplink", ["none", "auto"])
@pytest.mark.parametrize(
    "name", ["build_clipped_by_server", "build_held_server_clipping"]
)
def test_privacy_noise_does_not_follow_the_seed(name, uplink, tmp_path):
    settings = replace(SMALL, strategy=f"{OWN}:{name}", uplink=uplink, num_rounds=1)
    (one,), (other,) = (
        train(tmp_path / run, settings, 8, fraction_train=0.25) for run in "ab"
    )
    losses = [line["train_metrics"]["train_loss"] for line in (one, other)]
    assert losses[0] == pytest.approx(losses[1])  # the same clients and batches
    assert one["loss"] != other["loss"]


def test_draws_in_a_deployment_do_not_follow_the_seed(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["flwr-serverapp"])
    settings = replace(SMALL, strategy=f"{OWN}:Drawing", num_rounds=1)
    draws = []
    for name in "ab":
        lines = train(tmp_path / name, settings)
        draws.append(lines[0]["train_metrics"]["first"] + list_draws(lines))
    assert all(a != b for a, b in zip(*draws, strict=True))


@pytest.mark.parametrize("uplink", UPLINKS)
def test_an_empty_subclass_samples_as_fedavg_does(uplink, tmp_path):
    settings = replace(SMALL, uplink=uplink, fraction_train=0.4, lr_end_factor=0.3)
    builtin = train(tmp_path / "a", settings, 5)
    own = train(tmp_path / "b", settings, 5, strategy=f"{OWN}:Unchanged")
    for a, b in zip(builtin, own, strict=True):
        assert a["loss"] == pytest.approx(b["loss"])
        assert a["evaluate_metrics"] == pytest.approx(b["evaluate_metrics"])


@pytest.mark.parametrize("uplink", UPLINKS)
def test_asynchronous_metrics_are_stored_without_the_ledgers(uplink, tmp_path):
    lines = train(tmp_path, SMALL, strategy="fedbuff", buffer_size=2, uplink=uplink)
    for line in lines:
        assert line["train_metrics"].keys() == {"train_loss", "seconds", "staleness"}
    assert lines[-1]["evaluate_metrics"].keys() == {"eval_loss", "eval_accuracy"}


def test_only_numbers_are_stored_and_as_those_of_python():
    progress = TrainingProgress(ArrayRecord())
    metrics = {"a": np.float32(0.5), "b": [np.int64(1)], "c": np.ones(1), "d": "text"}
    progress.result.evaluate_metrics_clientapp[1] = metrics
    stored = json.dumps(read_strategy_metrics(progress, 1))
    assert stored == '{"evaluate_metrics": {"a": 0.5, "b": [1], "c": [1.0]}}'


@pytest.mark.parametrize("uplink", UPLINKS)
def test_the_virtual_clock_continues_after_a_resume(uplink, tmp_path):
    settings = replace(SMALL, client_speed=5.0, uplink=uplink)
    whole = [line["hours"] for line in train(tmp_path / "whole", settings)]
    train(tmp_path / "a", settings, num_rounds=2)
    hours = [line["hours"] for line in train(tmp_path / "a", settings)]
    assert hours == pytest.approx(whole, abs=1 / 3600)  # clients connect again
    train_until(2, tmp_path / "b", settings)  # the time of that round is lost
    hours = [line["hours"] for line in train(tmp_path / "b", settings)]
    assert hours == pytest.approx([whole[0], *whole[:3]], abs=1 / 3600)
