"""All front ends run over a hand-written grid that assigns no message IDs."""

from copy import deepcopy

import numpy as np
import pytest
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import parameters_to_ndarrays
from flwr.compat.common.recorddict_compat import arrayrecord_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient
from fl_lowrank.flower.internals import Run
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.strategies.checkpoint.progress import TrainingProgress
from fl_lowrank.strategies.nodes.message_ids import pair_by_node
from fl_lowrank.strategies.running.loop import RunArguments, run_rounds
from fl_lowrank.tools.testing.transport import become_server
from tests.support import legacy_runs as legacy
from tests.support.small_runs import (
    fedavg_by_hand,
    partition_of,
    quadratic_app,
    train,
)

SETTINGS = {"uplink": "identity()", "node_timeout": 5}


@pytest.fixture(autouse=True)
def _identity():
    become_server(1)


class DirectGrid:
    """Calls the app itself, and returns the replies in reverse order."""

    def __init__(self, app, silent=()):
        self.app, self.silent, self.run = app, silent, Run.create_empty(1)
        self.contexts = {
            10 + i: Context(1, 10 + i, {"partition-id": i}, RecordDict(), {})
            for i in range(3)
        }

    def get_node_ids(self):
        return list(self.contexts)

    def send_and_receive(self, messages, timeout=None):
        for message in reversed(list(messages)):
            if (node := message.metadata.dst_node_id) not in self.silent:
                yield self.app(deepcopy(message), self.contexts[node])


class WaitingLoop(FedAvg):
    """Calls ``send_and_receive``, since Flower's own loop needs more of a grid."""

    def start(self, grid, initial_arrays, num_rounds, train_config=None, **options):
        config = train_config or ConfigRecord()
        plan = RunArguments(grid, num_rounds, None, config, ConfigRecord(), None)
        return run_rounds(self, plan, TrainingProgress(initial_arrays), lambda: None)


class PullingGrid(DirectGrid):
    """Names each pushed message by the position of its reply."""

    replies = ()

    def push_messages(self, messages):
        for message in messages:
            self.replies += (*self.send_and_receive([message]),)
            yield str(len(self.replies) - 1)

    def pull_messages(self, positions):
        return [self.replies[int(position)] for position in positions]


@pytest.mark.parametrize(
    ("silent", "nodes"), [((), [0, 1, 2]), pytest.param((11,), [0, 2], id="one silent")]
)
@pytest.mark.parametrize("front_end", ["Compressed", "own start", "CompressedGrid"])
def test_every_answering_node_is_aggregated(front_end, silent, nodes):
    grid = DirectGrid(quadratic_app(), silent)
    strategy = FedAvg() if front_end == "Compressed" else WaitingLoop()
    if front_end == "CompressedGrid":
        grid = CompressedGrid(grid, **SETTINGS)
    else:
        strategy = Compressed(strategy, **SETTINGS)
    result = train(strategy, grid=grid)
    expected = fedavg_by_hand(2, nodes)
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, atol=1e-5)
    assert list(result.evaluate_metrics_clientapp) == [1, 2]


def test_a_loop_can_push_and_pull():
    strategy = Compressed(FedBuff(3, 3, fraction_evaluate=0.0), **SETTINGS)
    result = train(strategy, grid=PullingGrid(quadratic_app()))
    expected = fedavg_by_hand(2, range(3))
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, atol=1e-5)


def test_a_legacy_workflow_gets_its_results():
    def create_client(context):
        index = partition_of(context)
        return CompressedClient(legacy.Quadratic(index), name=index).to_client()

    strategy = Compressed(legacy.fedavg(), **SETTINGS)
    context = LegacyContext(
        Context(1, 1, {}, RecordDict(), {}), ServerConfig(2), strategy
    )
    DefaultWorkflow()(DirectGrid(ClientApp(create_client)), context)
    found = arrayrecord_to_parameters(context.state["parameters"], keep_input=True)
    expected, _ = legacy.train(legacy.fedavg(), legacy.plain(), 2)
    assert legacy.distance(parameters_to_ndarrays(found), expected) < 1e-5


def test_several_requests_to_one_node_are_paired_by_type_and_order():
    types = "train", "train", "evaluate", "query"
    requests = [Message(RecordDict(), 10, message_type) for message_type in types]
    replies = [Message(RecordDict(), reply_to=requests[i]) for i in (2, 0, 1)]
    assert pair_by_node(requests, replies)
    ids = [request.metadata.message_id for request in requests]
    assert [ids.index(x.metadata.reply_to_message_id) for x in replies] == [2, 0, 1]
    assert ids[3] == ""
