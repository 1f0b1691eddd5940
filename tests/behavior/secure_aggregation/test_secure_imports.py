"""What a deployed client imports under secure aggregation."""

from flwr.app import Context, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from tests.support.imported_modules import WEIGHTS, list_imports, make_recording_grid


def test_secure_stages_without_a_model_import_no_pytorch() -> None:
    class Client(NumPyClient):
        def fit(self, parameters, config):
            return [0.99 * x for x in parameters], 100, {}

    mods, calls = [CompressionMod(), secaggplus_mod], []
    app = ClientApp(lambda context: Client().to_client(), mods=mods)
    grid = make_recording_grid(app, calls)
    initial = ndarrays_to_parameters([WEIGHTS])
    strategy = Compressed(
        legacy.FedAvg(fraction_evaluate=0, initial_parameters=initial)
    )
    context = Context(grid.run.run_id, 1, {}, RecordDict(), {})
    workflow = DefaultWorkflow(SecAggPlusWorkflow(3, 2))
    workflow(grid, LegacyContext(context, ServerConfig(2), strategy))
    stages = {x[0].content.get("secaggplus_configs", {}).get("stage"): x for x in calls}
    code = """
from flwr.client.mod import secaggplus_mod
from fl_lowrank.clients import CompressionMod
from tests.support.bare_client import answer

for stage in "setup", "share_keys", "unmask":
    assert answer(given[stage], CompressionMod(), secaggplus_mod)["secaggplus_configs"]
"""
    assert "torch" not in list_imports(code, stages)
