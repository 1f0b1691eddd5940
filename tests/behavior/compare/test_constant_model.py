"""Runs whose global model never changes say nothing about compression."""

import gc

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import strategy as legacy
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.compare import compare_app, runs
from tests.support.local_jobs import run_here

START = [np.linspace(0.1, 1, 600, dtype="f").reshape(20, 30)]


@pytest.fixture(autouse=True)
def _run_in_this_process(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = tmp_path_factory.mktemp("run")
    monkeypatch.setattr(runs, "run_job", lambda job, *_: run_here(job, folder))
    monkeypatch.setattr(gc, "freeze", lambda: None)


class Discarding(FedAvg):
    def aggregate_train(self, server_round, replies):
        return None, None


def create_client(step=0.1, has_model=True):
    """Return a client whose accuracy rises, whichever model it gets."""
    app = ClientApp()

    @app.train()
    @app.evaluate()
    def answer(message, context):
        accuracy = message.content["config"]["server-round"] / 10
        metrics = MetricRecord({"num-examples": 1, "accuracy": accuracy})
        arrays = [x + step for x in message.content["arrays"].to_numpy_ndarrays()]
        content = RecordDict({"metrics": metrics})
        if message.metadata.message_type == "train":
            content["arrays"] = ArrayRecord(arrays if has_model else [np.ones(3)])
        return Message(content, reply_to=message)

    return app


def compare(server, client, **options):
    options |= {"presets": [], "uplinks": ["topk(k=1)"], "control": False}
    tolerances = {"accuracy": 0.5}
    return compare_app(server, client, num_clients=3, tolerances=tolerances, **options)


def create_server(strategy):
    app = ServerApp()
    app.main()(lambda grid, _: strategy().start(grid, ArrayRecord(START), 2))
    return app


@pytest.mark.parametrize(
    ("strategy", "step"), [(Discarding, 0.1), (FedAvg, 0)], ids=["discarded", "echoed"]
)
def test_there_is_no_verdict_no_advice_and_no_tolerance_passes(strategy, step):
    comparison = compare(create_server(strategy), create_client(step))
    (verdict,) = comparison.verdicts.values()
    assert verdict.kind == "undecided"
    assert "cannot be judged, since the global model never changes" in verdict.sentence
    (violation,) = comparison.list_violations()
    assert "passes no tolerance" in violation
    assert "Add to the" not in str(comparison)


@pytest.mark.parametrize(
    ("strategy", "has_model"), [(FedAvg, True), (Discarding, False)]
)
def test_other_apps_are_judged(strategy, has_model):
    comparison = compare(create_server(strategy), create_client(has_model=has_model))
    assert "never changes" not in str(comparison)
    assert not comparison.list_violations()


class Site(NumPyClient):
    def fit(self, parameters, config):
        return [parameters[0] + 1], 1, {}


@pytest.mark.parametrize("keeps_model", [False, True])
def test_a_model_that_only_the_server_evaluates_counts(keeps_model):
    class Strategy(legacy.FedAvg):
        def aggregate_fit(self, *arguments):
            return (None, {}) if keeps_model else super().aggregate_fit(*arguments)

    def build():
        return Strategy(
            fraction_evaluate=0,
            initial_parameters=ndarrays_to_parameters(START),
            evaluate_fn=lambda number, *_: (1.0, {"accuracy": number / 10}),
        )

    comparison = compare(build, lambda context: Site().to_client(), num_rounds=1)
    assert ("never changes" in str(comparison)) == keeps_model
