"""A crashed ClientApp sends no reply, and must not hold up a legacy workflow."""

from flwr.app import Context, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import Fault, ScriptedFaults
from tests.support.queue_grid import INITIAL


def test_a_crashed_legacy_client_costs_about_a_minute(deployed, monkeypatch):
    class Client(NumPyClient):
        def fit(self, parameters, config):
            return [x + 1.0 for x in parameters], 1, {}

    class Crash(ScriptedFaults):
        def at(self, exchange, node, attempt):
            last = network.messages[-1] if network.messages else None
            crashes = node == 0 and last is not None and last.message_type == "train"
            return Fault(crash="before_save" if crashes else None)

    class Counting(legacy.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            counts.append((len(results), len(failures)))
            return super().aggregate_fit(server_round, results, failures)

    grid, counts = deployed(monkeypatch), []
    network = grid.network
    network.client_app = ClientApp(
        lambda context: Client().to_client(), mods=[CompressionMod()]
    )
    network.faults = Crash()
    inner = Counting(
        fraction_evaluate=0.0,
        min_available_clients=3,
        initial_parameters=ndarrays_to_parameters([INITIAL[:9]]),
    )
    context = Context(1, 1, {}, RecordDict(), {})
    strategy = Compressed(inner, linear=False)
    DefaultWorkflow()(grid, LegacyContext(context, ServerConfig(1), strategy))
    assert counts == [(2, 1)]
    assert 60.0 < grid.now < 90.0
