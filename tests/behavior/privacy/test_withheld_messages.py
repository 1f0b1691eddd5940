"""A model that would expose personal arrays, or that a site refuses, is not sent."""

from collections import Counter

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.internals import ErrorCode
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.strategies.incoming.withheld import withhold
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs
from tests.support.legacy_entry_points import run_server_app

HEAD = 7.0
#: What a client of release 0.22 answers to a request of this release.
OLD_REFUSAL = "CompressionMod: envelope: expected format version 1, found 14; upgrade"


def create_model(body=0.0, head=0.0):
    values = {"body": body, "head": head}
    return ArrayRecord({n: Array(np.full(50, x, "f4")) for n, x in values.items()})


class Sites:
    """Clients that add 1 to the body; those that are ``old`` refuse each model."""

    def __init__(self, count=3, old=()):
        self.received = Counter()
        app = ClientApp(mods=[self._arrive, CompressionMod()])
        for register in (app.train, app.evaluate, app.query):
            register()(self._train)
        self.old = old
        self.grid = LoopbackGrid(app, count)

    def _arrive(self, message, context, call_next):
        site = context.node_config["partition-id"]
        if message.content.array_records:
            self.received[site] += 1
            if site in self.old:
                error = Error(ErrorCode.MOD_FAILED_PRECONDITION, OLD_REFUSAL)
                return Message(error, reply_to=message)
        return call_next(message, context)

    @staticmethod
    def _train(message, context):
        body = message.content["arrays"]["body"].numpy()[0]
        metrics = MetricRecord({"num-examples": 1})
        content = {"arrays": create_model(body + 1, HEAD), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)


def create_message(node, kind="train", model=None):
    return Message(RecordDict({"arrays": model or create_model()}), node, kind)


def read_heads(replies):
    """Return each reply's head, or None for the error of a withheld message."""
    errors = [reply.error.reason for reply in replies if reply.has_error()]
    assert all("was not sent" in reason and "personal=" in reason for reason in errors)
    return Counter(
        None if r.has_error() else float(r.content["arrays"]["head"].numpy()[0])
        for r in replies
    )


def test_the_second_of_two_messages_gets_an_error():
    sites = Sites(1)
    grid = CompressedGrid(sites.grid, personal="head")
    messages = [create_message(sites.grid.node_ids[0]) for _ in range(2)]
    replies = list(grid.send_and_receive(messages))
    assert read_heads(replies) == {0.0: 1, None: 1}
    assert sites.received == {0: 1}
    ids = {message.metadata.message_id for message in messages}
    assert {reply.metadata.reply_to_message_id for reply in replies} == ids
    assert "arrays" in messages[1].content  # the app may send it again
    assert read_heads(list(grid.send_and_receive(messages[1:]))) == {0.0: 1}


def test_a_straggler_keeps_its_first_request():
    sites = Sites(2)
    grid = CompressedGrid(sites.grid, personal="head")
    nodes = sites.grid.node_ids
    first = list(grid.push_messages([create_message(node) for node in nodes]))
    assert read_heads(list(grid.pull_messages(first[1:]))) == {0.0: 1}
    second = list(grid.push_messages([create_message(node) for node in nodes]))
    assert read_heads(list(grid.pull_messages(second[:1]))) == {None: 1}
    assert read_heads(list(grid.pull_messages([first[0], *second]))) == {0.0: 2}


def test_a_query_is_withheld_only_if_it_holds_personal_arrays():
    sites = Sites(1)
    grid = CompressedGrid(sites.grid, personal="head")
    (node,) = sites.grid.node_ids
    assert read_heads(grid.send_and_receive([create_message(node, "query")])) == {
        None: 1
    }
    body = ArrayRecord({"body": create_model()["body"]})
    (reply,) = grid.send_and_receive([create_message(node, "query", body)])
    assert reply.has_content()


@pytest.mark.parametrize("downlink", [None, True])
@pytest.mark.parametrize(("pushes", "expected"), [(False, 0.0), (True, None)])
def test_a_strategy_that_polls_candidates_gets_no_head(downlink, pushes, expected):
    seen = []

    class Polling(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            messages = [create_message(n, "train", arrays) for n in grid.get_node_ids()]
            if pushes:
                seen.extend(grid.pull_messages(grid.push_messages(messages)))
            else:
                seen.extend(grid.send_and_receive(messages))
            return super().configure_train(server_round, arrays, config, grid)

    inner = Polling(fraction_evaluate=0.0)
    strategy = Compressed(inner, personal="head", downlink=downlink)
    result = strategy.start(Sites(2).grid, create_model(), 2)
    assert read_heads(seen) == {expected: 4}
    assert result.arrays["body"].numpy()[0] == pytest.approx(2.0, rel=0.01)


def test_a_round_goes_on_beside_withheld_messages():
    class Twice(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            return [create_message(n, "train", arrays) for n in 2 * grid.get_node_ids()]

    strategy = Compressed(Twice(fraction_evaluate=0.0), personal="head")
    result = strategy.start(Sites(2).grid, create_model(), 6)
    assert result.arrays["body"].numpy()[0] == pytest.approx(6.0, rel=0.01)
    assert not result.arrays["head"].numpy().any()


def test_withheld_jobs_do_not_end_fedbuff():
    class Withholding(FedBuff):
        num_left = 4

        def configure_train(self, *args):
            messages = super().configure_train(*args)
            for message in messages:
                if self.num_left > 0:
                    self.num_left -= 1
                    withhold(message, "a message was not sent")
            return messages

    strategy = Compressed(Withholding(1, 1, fraction_evaluate=0.0), personal="head")
    result = strategy.start(Sites(2).grid, create_model(), 2)
    assert result.arrays["body"].numpy()[0] == pytest.approx(2.0, rel=0.01)


@pytest.mark.parametrize("entry_point", ["proxies", "server_fn", "workflow"])
def test_an_unregistered_legacy_client_is_sent_no_model(entry_point):
    trained = Counter()

    class Client(legacy_runs.Quadratic):
        def fit(self, parameters, config):
            trained[self.index] += 1
            return super().fit(parameters, config)

    def create_client(index):
        return CompressedClient(Client(index), name=index) if index else Client(0)

    def client_fn(context):
        return create_client(context.node_config["partition-id"]).to_client()

    inner = legacy_runs.Counting()
    strategy = Compressed(inner, personal=[2])
    if entry_point == "proxies":
        proxies = legacy_runs.proxies_of([create_client(i) for i in range(3)])
        model, _ = legacy_runs.train(strategy, proxies, 3)
    else:
        workflow = DefaultWorkflow() if entry_point == "workflow" else None
        model = run_server_app(strategy, ClientApp(client_fn), 3, workflow)
    assert trained == {1: 3, 2: 3}
    assert inner.counts == [(2, 1)] * 3
    np.testing.assert_allclose(model[2], legacy_runs.initial_model()[2], rtol=1e-6)


def create_private(minimum):
    inner = FedAvg(fraction_evaluate=0.0, min_available_nodes=minimum)
    return DifferentialPrivacyServerSideFixedClipping(inner, 0.0, 100.0, 2)


@pytest.mark.parametrize("minimum", [2, 3])
@pytest.mark.parametrize("front_end", ["Compressed", "DP", "CompressedGrid", "FedBuff"])
def test_an_old_site_is_sent_one_model(front_end, minimum, caplog):
    sites = Sites(3, old={1})
    grid = sites.grid
    strategy = FedAvg(fraction_evaluate=0.0, min_available_nodes=minimum)
    if front_end == "DP":
        strategy = create_private(minimum)
    elif front_end == "FedBuff":
        strategy = FedBuff(2, 3, fraction_evaluate=0.0, min_available_nodes=minimum)
    if front_end == "CompressedGrid":
        grid = CompressedGrid(grid)
    else:
        strategy = Compressed(strategy)
    result = strategy.start(grid, create_model(), 5)
    assert sites.received[1] == 1
    assert result.arrays["body"].numpy()[0] > 3.0
    assert "version 13 or earlier" in caplog.text
    assert "same release on the server and all sites" in caplog.text


def test_a_run_with_only_old_sites_ends():
    strategy = Compressed(FedAvg(fraction_evaluate=0.0))
    with pytest.raises(ProtocolError, match="install the same release"):
        strategy.start(Sites(2, old={0, 1}).grid, create_model(), 5)
