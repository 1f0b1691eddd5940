"""A legacy app's objects stay as they were, and so does a call that is sent again."""

from types import SimpleNamespace

import pytest
from flwr.app import Context, RecordDict
from flwr.client import Client
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.workflow import DefaultWorkflow
from flwr.server.workflow.default_workflows import default_fit_workflow

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.record_watch import RecordWatch

NUM_ROUNDS = 3
#: The error of a mod that reads a request as an array. The call is then repeated.
UNREADABLE = "This file contains pickled (object) data"
#: Without a compressed downlink, the app gets the very records of the message.
DOWNLINKS = pytest.mark.parametrize("downlink", ["auto", None])


class KeepingClient(Client):
    """Keeps its instructions and results."""

    def __init__(self, watch, index):
        self.watch, self.client = watch, legacy.Quadratic(index).to_client()

    def _keep(self, ins, result):
        self.watch.keep("received by a client", ins)
        self.watch.keep("returned by a client", result.metrics)
        return result

    def fit(self, ins):
        return self._keep(ins, self.client.fit(ins))

    def evaluate(self, ins):
        return self._keep(ins, self.client.evaluate(ins))


def run_workflow(grid, strategy, num_rounds, fit_workflow=None):
    context = Context(grid.run.run_id, 1, {}, RecordDict(), {})
    context = LegacyContext(context, ServerConfig(num_rounds), strategy)
    DefaultWorkflow(fit_workflow)(grid, context)


@DOWNLINKS
@pytest.mark.parametrize("server", ["Server", "workflow"])
def test_no_object_of_the_legacy_api_changes(server, downlink):
    watch = RecordWatch()

    def keep_pairs(label, pairs):
        for _, value in pairs:
            watch.keep(label, value)
        return pairs

    class Keeping(legacy.FedAvg):
        def configure_fit(self, *arguments, **named):
            return keep_pairs("sent", super().configure_fit(*arguments, **named))

        def configure_evaluate(self, *arguments, **named):
            return keep_pairs("sent", super().configure_evaluate(*arguments, **named))

        def aggregate_fit(self, server_round, results, failures):
            keep_pairs("received", results)
            model, metrics = super().aggregate_fit(server_round, results, failures)
            watch.keep("global model", model)
            return model, metrics

    options = legacy.options(2, on_fit_config_fn=lambda _: {"learning_rate": 0.3})
    strategy = Compressed(Keeping(**options), downlink=downlink, seed=0)
    if server == "Server":
        clients = [CompressedClient(KeepingClient(watch, i), name=i) for i in range(2)]
        legacy.train(strategy, legacy.proxies_of(clients), NUM_ROUNDS)
    else:
        app = ClientApp(
            lambda context: KeepingClient(watch, context.node_config["partition-id"]),
            [watch.outer_mod, CompressionMod(), watch.inner_mod],
        )
        run_workflow(LoopbackGrid(app, 2, raise_errors=True), strategy, NUM_ROUNDS)
    watch.check()
    assert watch.changed == []
    assert watch.labels.count("received") == 2 * NUM_ROUNDS


class Recording(legacy.Quadratic):
    def __init__(self):
        super().__init__(0)
        self.calls = []

    def fit(self, parameters, config):
        self.calls.append((legacy.distance(parameters, legacy.initial_model()), config))
        return super().fit(parameters, config)


class Unchanging(legacy.FedAvg):
    """Sends the initial model in each round, and keeps the last instruction."""

    def __init__(self):
        super().__init__(**legacy.options(1, fraction_evaluate=0.0))

    def configure_fit(self, server_round, parameters, client_manager):
        model = ndarrays_to_parameters(legacy.initial_model())
        ((proxy, self.ins),) = super().configure_fit(1, model, client_manager)
        self.ins.config["round"] = server_round
        return [(proxy, self.ins)]


def check_calls(client, num_rounds):
    distances, configs = zip(*client.calls, strict=True)
    assert list(configs) == [{"round": i + 1} for i in range(num_rounds)]
    assert max(distances) < 0.05


@pytest.mark.parametrize("cause", ["lost state", "unread request"])
def test_a_second_legacy_call_holds_what_the_first_held(cause):
    """Another thread of the app may change an instruction during its call."""
    client, inner, calls = Recording(), Unchanging(), []
    context = Context(1, 2, {"partition-id": 0}, RecordDict(), {})

    class Proxy(legacy.LocalProxy):
        def on_instruction(self, name, ins):
            if name != "fit":
                return
            calls.append(ins)
            inner.ins.config["round"] = -1
            inner.ins.parameters.tensors.reverse()
            if cause == "lost state":
                context.state = RecordDict()
            elif ins.parameters.tensor_type != "numpy.ndarray":
                raise ValueError(UNREADABLE)

    proxy = Proxy("0", lambda: CompressedClient(client, context=context))
    legacy.train(Compressed(inner, seed=0), [proxy], 2)
    assert len(calls) == 3
    check_calls(client, 2)


@pytest.mark.parametrize("cause", ["lost state", "unread request"])
def test_a_second_message_of_a_workflow_holds_what_the_first_held(cause):
    client, contents, arrived = Recording(), [], []

    def fit_workflow(grid, context):
        def send_and_receive(messages, **named):
            contents[:] = [message.content for message in messages]
            return grid.send_and_receive(messages, **named)

        default_fit_workflow(
            SimpleNamespace(send_and_receive=send_and_receive), context
        )

    def disturb(message, context, call_next):
        if "fitins.config" in message.content:
            arrived.append(message)
            (content,) = contents
            content["fitins.config"]["round"] = -1
            content["fitins.parameters"].clear()
            if cause == "lost state":
                context.state = RecordDict()
            else:
                for array in message.content["fitins.parameters"].values():
                    if array.stype != "numpy.ndarray":
                        raise ValueError(UNREADABLE)
        return call_next(message, context)

    app = ClientApp(lambda context: client.to_client(), [disturb, CompressionMod()])
    run_workflow(
        LoopbackGrid(app, 1), Compressed(Unchanging(), seed=0), 2, fit_workflow
    )
    assert len(arrived) == 3
    check_calls(client, 2)
