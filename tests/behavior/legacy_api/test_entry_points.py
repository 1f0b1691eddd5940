"""Flower's workflows, and custom ones, run the legacy API under `Compressed`."""

import numpy as np
import pytest
from flwr.app import Context
from flwr.client.mod import fixedclipping_mod
from flwr.clientapp import ClientApp
from flwr.server.strategy import DifferentialPrivacyClientSideFixedClipping
from flwr.server.workflow import DefaultWorkflow
from flwr.server.workflow.default_workflows import default_fit_workflow

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed, CompressedGrid
from tests.support import legacy_programs as programs
from tests.support.legacy_entry_points import run_server_app
from tests.support.legacy_runs import (
    NUM_CLIENTS,
    distance,
    fedavg,
    initial_model,
    train,
    wrapped,
)

APPS = {
    "wrapper": programs.wrapping_app,
    "mod": programs.modded_app,
    "both": ClientApp(programs.client_fn, mods=[CompressionMod()]),
}


def top_k_strategy():
    """Compress without random numbers, which depend on the order of the clients."""
    return Compressed(fedavg(), "topk(fraction=0.1)", downlink="topk(fraction=0.2)")


@pytest.fixture(scope="module")
def top_k_model():
    return train(top_k_strategy(), wrapped(), 3)[0]


@pytest.mark.parametrize("app", APPS)
@pytest.mark.parametrize("workflow", [None, DefaultWorkflow()], ids=["fn", "workflow"])
def test_server_apps_train_the_same_model(app, workflow, top_k_model):
    model = run_server_app(used := top_k_strategy(), APPS[app], workflow=workflow)
    assert distance(model, top_k_model) < 1e-3
    last = used.ledger.round(3)
    assert last["num_replies"] == NUM_CLIENTS
    assert last["bytes_up"] < last["bytes_up_dense"] / 4


@pytest.mark.parametrize("is_first", [True, False])
def test_client_side_clipping_needs_the_mod_first(is_first, caplog):
    mods = [CompressionMod(), fixedclipping_mod][:: 1 if is_first else -1]
    inner = DifferentialPrivacyClientSideFixedClipping(fedavg(), 0.0, 1.0, NUM_CLIENTS)
    strategy = Compressed(inner, "*: topk(fraction=0.1)")
    model = run_server_app(strategy, ClientApp(programs.plain_client_fn, mods), 1)
    norm = distance(model, initial_model()) * np.sqrt(sum(x.size for x in model))
    assert 0.1 < norm <= 1.0
    first = strategy.ledger.round(1)
    assert (first["bytes_up"] < first["bytes_up_dense"] / 4) == is_first
    assert ("fixedclipping_mod comes before" in caplog.text) != is_first


@pytest.mark.parametrize("workflow", [None, DefaultWorkflow()], ids=["fn", "workflow"])
def test_an_initial_model_from_a_client_is_counted_once(workflow):
    strategy = Compressed(fedavg(initial_parameters=None))
    run_server_app(strategy, APPS["mod"], 1, workflow)
    size = sum(map(len, fedavg().initial_parameters.tensors))
    assert strategy.ledger.round(1)["bytes_up_evaluate"] == size


def test_a_workflow_may_push_and_pull():
    class Pushing:
        def __init__(self, grid):
            self.grid = grid

        def send_and_receive(self, messages):
            return self.grid.pull_messages(self.grid.push_messages(messages))

    def fit(grid, context):
        default_fit_workflow(Pushing(grid), context)

    strategy = top_k_strategy()
    model = run_server_app(strategy, APPS["mod"], 2, DefaultWorkflow(fit))
    expected, _ = train(top_k_strategy(), wrapped(), 2)
    assert distance(model, expected) < 1e-3
    last = strategy.ledger.round(2)
    assert last["bytes_up"] < last["bytes_up_dense"] / 4


def test_an_app_finds_its_state_empty_in_the_first_round():
    sizes = []

    def client_fn(context: Context):
        sizes.append(len(context.state))
        return programs.plain_client_fn(context)

    strategy = Compressed(fedavg(fraction_evaluate=0.0))
    run_server_app(strategy, ClientApp(client_fn, [CompressionMod()]), 2)
    assert sizes == [0] * 2 * NUM_CLIENTS


def test_a_compressed_grid_points_legacy_apps_to_compressed():
    def workflow(grid, context):
        DefaultWorkflow()(CompressedGrid(grid), context)

    inner = Compressed(fedavg(), None)
    with pytest.raises(SettingError, match=r"strategy = Compressed\(strategy\)"):
        run_server_app(inner, APPS["mod"], workflow=workflow)
