"""In a deployment, no kind of message has an object that a slow link could not carry.

The tests look at the objects that really leave: those that reach Flower's Grid, and
those that the ClientApp returns.
"""

import sys
from collections import defaultdict

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import message_size_mod
from flwr.common import FitIns, ndarrays_to_parameters
from flwr.compat.common.recorddict_compat import fitins_to_recorddict
from flwr.server import LegacyContext, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, ConsensusMod, ContextHome
from fl_lowrank.flower.chunks import MIN_CHUNK_BYTES
from fl_lowrank.research import topology
from fl_lowrank.research.mixing.weights import max_degree
from fl_lowrank.strategies import Compressed, CompressedGrid, Consensus, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.flower_objects import HEADER_BYTES, list_object_sizes
from tests.support.small_runs import OwnLoop

LIMIT = MIN_CHUNK_BYTES + HEADER_BYTES
MODEL = np.random.default_rng(0).standard_normal((300, 300), dtype="f")  # 360 kB
LOSSLESS = {"uplink": "identity()", "downlink": None}
#: The kinds of message that hold a model, by their direction and type.
TRAINING = {"down train", "up train"}
ALL_KINDS = {*TRAINING, "down evaluate", "up evaluate"}


@pytest.fixture(autouse=True)
def _deploy(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["flwr-serverapp"])


def take_step(weights):
    return np.sin(7.0 * weights)  # an update that no lossless codec can shorten


class MeasuringGrid(LoopbackGrid):
    """Keeps the sizes of each message's objects, by the kind of message."""

    def __init__(self, app, num_nodes=2):
        self.sizes = defaultdict(list)

        def answer(message, context):
            reply = app(message, context)
            self._measure("up", reply)
            return reply

        super().__init__(answer, num_nodes, raise_errors=True)

    def push_messages(self, messages):
        for message in messages:
            self._measure("down", message)
        return super().push_messages(messages)

    def _measure(self, direction, message):
        kind = f"{direction} {message.metadata.message_type}"
        self.sizes[kind].append(list_object_sizes(message))

    def list_kinds_above_limit(self, measure):
        return {k for k, x in self.sizes.items() if max(map(measure, x)) > LIMIT}

    def check(self, large_kinds, out_of_reach=frozenset()):
        """Check that these kinds of message were large, but had small objects."""
        assert self.list_kinds_above_limit(sum) >= large_kinds
        assert self.list_kinds_above_limit(max) == out_of_reach


def create_mod():
    return CompressionMod(memory=ContextHome())


def create_app(mods=None):
    app = ClientApp(mods=[create_mod()] if mods is None else mods)

    def answer(message, context):
        (weights,) = message.content["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([take_step(weights)])
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": arrays, "metrics": metrics})
        return Message(content, reply_to=message)

    for register in app.train, app.evaluate, app.query:
        register()(answer)
    return app


class ReadingEvaluations(FedAvg):
    """Counts as a strategy that needs the arrays of evaluation replies."""

    def aggregate_evaluate(self, server_round, replies):
        return None


STRATEGIES = {
    "lossless": (lambda: Compressed(ReadingEvaluations(), **LOSSLESS), ALL_KINDS),
    "uplink=None": (lambda: Compressed(FedAvg(), uplink=None), ALL_KINDS),
    "own start": (lambda: Compressed(OwnLoop(), **LOSSLESS), TRAINING),
    "own start, uplink=None": (lambda: Compressed(OwnLoop(), uplink=None), ALL_KINDS),
    "FedBuff": (lambda: Compressed(FedBuff(2, 2), **LOSSLESS), TRAINING),
    "FedBuff alone": (lambda: FedBuff(2, 2), TRAINING),
    "no registration": (
        lambda: Compressed(FedAvg(), registration=False, **LOSSLESS),
        TRAINING,
    ),
}


@pytest.mark.parametrize("name", STRATEGIES)
def test_messages_of_a_strategy(name):
    create_strategy, kinds = STRATEGIES[name]
    grid = MeasuringGrid(create_app())
    result = create_strategy().start(grid, ArrayRecord([MODEL]), num_rounds=1)
    grid.check(kinds)
    np.testing.assert_allclose(result.arrays["0"].numpy(), take_step(MODEL), atol=1e-5)


def test_messages_that_are_not_coalesced():
    grid = MeasuringGrid(create_app([message_size_mod, create_mod()]))
    Compressed(FedAvg(), **LOSSLESS).start(grid, ArrayRecord([MODEL]), num_rounds=1)
    grid.check(TRAINING)


def test_only_the_replies_of_a_client_without_the_mod_keep_flowers_chunks():
    grid = MeasuringGrid(create_app([]))
    Compressed(FedAvg(), uplink=None).start(grid, ArrayRecord([MODEL]), num_rounds=1)
    grid.check(ALL_KINDS, out_of_reach={"up train", "up evaluate"})


@pytest.mark.parametrize("kind", ["train", "query"])
@pytest.mark.parametrize("method", ["send_and_receive", "push_messages"])
def test_messages_of_a_custom_loop(kind, method):
    grid = MeasuringGrid(create_app())
    compressed = CompressedGrid(grid, **LOSSLESS)
    content = RecordDict({"arrays": ArrayRecord([MODEL])})
    getattr(compressed, method)([Message(content, x, kind) for x in grid.node_ids])
    grid.check({f"down {kind}", f"up {kind}"})


def test_a_request_that_is_sent_again():
    grid = MeasuringGrid(create_app())

    def lose_state(server_round, arrays):
        grid.forget(grid.node_ids[0])

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), "identity()", downlink="f16()")
    model = ArrayRecord([np.stack([MODEL, 2.0 * MODEL])])
    strategy.start(grid, model, num_rounds=2, evaluate_fn=lose_state)
    assert sum(sum(x) > LIMIT for x in grid.sizes["down train"]) == 2 + 2 + 1
    grid.check(TRAINING)


def test_messages_of_decentralized_training():
    grid = MeasuringGrid(create_app([ConsensusMod(memory=ContextHome())]), 3)
    strategy = Consensus(max_degree(topology.cycle(3)))
    strategy.start(grid, ArrayRecord([MODEL]), num_rounds=2)
    grid.check(TRAINING | {"up evaluate"})


class LegacyClient(NumPyClient):
    def get_parameters(self, config):
        return [MODEL]

    def fit(self, parameters, config):
        return [take_step(parameters[0])], 1, {}

    def evaluate(self, parameters, config):
        return 0.0, 1, {}


def run_server_fn(grid, strategy):
    components = ServerAppComponents(strategy=strategy, config=ServerConfig(1))
    grid.run_app(ServerApp(server_fn=lambda context: components))


def run_workflow(grid, strategy, fit_workflow=None):
    context = Context(grid.run.run_id, 1, {}, RecordDict(), {})
    legacy = LegacyContext(context, ServerConfig(1), strategy)
    DefaultWorkflow(fit_workflow)(grid, legacy)


def run_pushing_workflow(grid, strategy):
    def push_and_pull(grid, context):
        ins = FitIns(ndarrays_to_parameters([MODEL]), {})
        content = fitins_to_recorddict(ins, keep_input=True)
        messages = [Message(content, node, "train") for node in grid.node_ids]
        grid.pull_messages(grid.push_messages(messages))

    run_workflow(grid, strategy, push_and_pull)


@pytest.mark.parametrize("run", [run_server_fn, run_workflow, run_pushing_workflow])
@pytest.mark.parametrize("settings", [LOSSLESS, {"uplink": None}], ids=["on", "off"])
def test_messages_of_the_legacy_api(run, settings):
    grid = MeasuringGrid(
        ClientApp(lambda context: LegacyClient().to_client(), mods=[create_mod()])
    )
    run(grid, Compressed(LegacyFedAvg(), **settings))
    grid.check(TRAINING | {"down evaluate", "up get_parameters"})


def test_a_legacy_client_that_takes_part_uncompressed():
    grid = MeasuringGrid(ClientApp(lambda context: LegacyClient().to_client()))
    run_workflow(grid, Compressed(LegacyFedAvg()))
    grid.check(TRAINING | {"down evaluate"}, {"up get_parameters", "up train"})


def test_a_simulation_cuts_nothing(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["simulation"])
    grid = MeasuringGrid(create_app())
    Compressed(FedAvg(), uplink=None).start(grid, ArrayRecord([MODEL]), num_rounds=1)
    grid.check(ALL_KINDS, out_of_reach=ALL_KINDS)
