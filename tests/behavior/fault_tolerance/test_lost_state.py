"""A workflow sends a request again if its client has lost its state."""

import pytest
from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import parameters_to_ndarrays
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.legacy_runs import NUM_CLIENTS, Quadratic, distance, options

NUM_ROUNDS = 3


@pytest.mark.parametrize("task", ["fit", "evaluate"])
def test_a_client_without_its_state_takes_part_in_the_same_round(task):
    sent = []  # the global model of each step
    received = []  # the model of each call of client 0
    counts = []  # the results and failures of each step

    class Recording(Quadratic):
        def fit(self, parameters, config):
            received.append(parameters)
            return super().fit(parameters, config)

        def evaluate(self, parameters, config):
            received.append(parameters)
            return super().evaluate(parameters, config)

    def client_fn(context: Context):
        index = int(context.node_config["partition-id"])
        client = Recording(index) if index == 0 else Quadratic(index)
        return client.to_client()

    def begin_step(name, round_, parameters):
        sent.append(parameters_to_ndarrays(parameters))
        if name == task and round_ == 2:
            grid.forget(grid.node_ids[0])

    class Forgetting(FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            begin_step("fit", server_round, parameters)
            return super().configure_fit(server_round, parameters, client_manager)

        def configure_evaluate(self, server_round, parameters, client_manager):
            begin_step("evaluate", server_round, parameters)
            return super().configure_evaluate(server_round, parameters, client_manager)

        def aggregate_fit(self, server_round, results, failures):
            counts.append((len(results), len(failures)))
            return super().aggregate_fit(server_round, results, failures)

        def aggregate_evaluate(self, server_round, results, failures):
            counts.append((len(results), len(failures)))
            return super().aggregate_evaluate(server_round, results, failures)

    grid = LoopbackGrid(ClientApp(client_fn, [CompressionMod()]), NUM_CLIENTS)
    strategy = Compressed(Forgetting(**options()))
    context = Context(grid.run.run_id, 1, {}, RecordDict(), {})
    DefaultWorkflow()(grid, LegacyContext(context, ServerConfig(NUM_ROUNDS), strategy))

    assert counts == [(NUM_CLIENTS, 0)] * 2 * NUM_ROUNDS
    # The app runs once in each step, on that step's model.
    change = distance(sent[-1], sent[-2])
    for expected, found in zip(sent, received, strict=True):
        assert distance(expected, found) < change / 2
    requests = [entry for entry in strategy.ledger.entries if entry.direction == "down"]
    assert len(requests) == NUM_CLIENTS * 2 * NUM_ROUNDS + 1
