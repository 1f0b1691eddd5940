"""Only the holder of a reference is sent a delta from it, in the legacy API too."""

import numpy as np
import pytest
from flwr.server import SimpleClientManager
from flwr.server.workflow import DefaultWorkflow
from flwr.server.workflow.default_workflows import default_fit_workflow

from fl_lowrank.clients import CompressedClient
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.legacy import wire
from fl_lowrank.strategies import Compressed
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.support import legacy_runs as legacy
from tests.support.fleet import WEIGHTS
from tests.support.legacy_entry_points import run_server_app
from tests.support.legacy_programs import modded_app
from tests.support.owners import describe


@pytest.mark.parametrize("case", ["named", "unnamed", "folder", "large", "other site"])
def test_a_legacy_client_proves_its_reference_on_a_new_connection(tmp_path, case):
    class Shrinking(legacy.Quadratic):
        def fit(self, parameters, config):
            return [0.99 * x for x in parameters], 1, {}

    def create_client(folder):
        name = 0 if case in ("named", "other site") else None
        memory = str(tmp_path / folder) if case in ("folder", "other site") else "auto"
        return CompressedClient(Shrinking(0), name=name, memory=memory)

    first = create_client("first")
    second = create_client("second") if case == "other site" else first
    old, new = legacy.proxies_of([first, second])
    manager, received = SimpleClientManager(), []

    def record(name, ins):
        if name == "fit":
            _, model = wire.unpack_request(ins.parameters.tensors)
            received.append(describe(Broadcast.unpack(model[REQUEST_KEY].data)))

    def reconnect(round_, parameters, config):
        if round_ == 1:
            manager.unregister(old)
            manager.register(new)

    new.on_instruction = record
    inner = legacy.fedavg(num_clients=1, fraction_evaluate=0.0, evaluate_fn=reconnect)
    if case == "large":  # such a model is stored in temporary files
        large = np.tile(WEIGHTS, (50, 1))
        inner.initial_parameters = legacy.ndarrays_to_parameters([large])
    legacy.train(Compressed(inner, replays=False), [old], 2, manager=manager)
    assert received == ["first" if case == "other site" else "delta"]


def test_calls_that_a_workflow_never_pulls_expire():
    class Impatient:
        def __init__(self, grid):
            self.grid = grid

        def send_and_receive(self, messages):
            _, *others = self.grid.push_messages(messages)
            messages[0].metadata.created_at -= 86_400  # a day passes without its reply
            return self.grid.pull_messages(others)

    def fit(grid, context):
        default_fit_workflow(Impatient(grid), context)

    strategy = Compressed(legacy.fedavg(fraction_evaluate=0.0))
    run_server_app(strategy, modded_app, 4, DefaultWorkflow(fit))
    assert len(strategy._current_run.state.in_flight.messages) == 1
    last = strategy.ledger.round(4)
    assert last["bytes_down"] < last["bytes_down_dense"] / 4
