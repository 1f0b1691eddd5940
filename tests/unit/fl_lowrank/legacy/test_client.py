"""`CompressedClient` and the mod work wherever an app puts them."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from flwr.client import Client
from flwr.client.mod import LocalDpMod
from flwr.clientapp import ClientApp
from flwr.common import parameters_to_ndarrays
from flwr.compat.common.recorddict_compat import recorddict_to_fitins
from flwr.server.workflow import DefaultWorkflow

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed
from tests.support.legacy_entry_points import run_server_app
from tests.support.legacy_programs import client_fn, plain_client_fn
from tests.support.legacy_runs import NUM_CLIENTS, Counting, Quadratic

DP = 10.0, 1e-6, 10.0, 0.1
MOD = CompressionMod()


class CustomDp(LocalDpMod):
    pass


def in_thread(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


class Threaded(Client):
    """Trains in another thread."""

    def __init__(self, client):
        self.client = client

    def get_properties(self, ins):
        return self.client.get_properties(ins)

    def fit(self, ins):
        return in_thread(self.client.fit, ins)

    def evaluate(self, ins):
        return self.client.evaluate(ins)


def reading_mod(message, context, call_next):
    if message.metadata.message_type == "train":
        parameters_to_ndarrays(recorddict_to_fitins(message.content, True).parameters)
    return call_next(message, context)


def built_in_thread(context):
    client = plain_client_fn(context)
    return Threaded(in_thread(lambda: CompressedClient(client, context=context)))


def prebuilt(wrap):
    clients = [wrap(CompressedClient(Quadratic(i))) for i in range(NUM_CLIENTS)]
    return ClientApp(lambda context: clients[int(context.node_config["partition-id"])])


#: Each app, and whether it can be compressed.
APPS = {
    "subclass of a DP mod": (lambda: ClientApp(client_fn, [CustomDp(*DP)]), False),
    "own mod that reads": (lambda: ClientApp(client_fn, [reading_mod]), False),
    "mod in a function": (
        lambda: ClientApp(plain_client_fn, [lambda *a: MOD(*a), LocalDpMod(*DP)]),
        True,
    ),
    "fit in a thread": (
        lambda: ClientApp(lambda context: Threaded(client_fn(context))),
        True,
    ),
    "given context": (lambda: ClientApp(built_in_thread), True),
    "prebuilt": (lambda: prebuilt(lambda client: client), True),
    "prebuilt, fit in a thread": (lambda: prebuilt(Threaded), True),
}


@pytest.mark.parametrize("workflow", [None, DefaultWorkflow()], ids=["fn", "workflow"])
@pytest.mark.parametrize("name", APPS)
def test_every_placement_of_the_wrapper_completes_all_rounds(name, workflow, caplog):
    make, is_compressed = APPS[name]
    inner = Counting()
    strategy = Compressed(inner, "topk(fraction=0.1)", downlink="topk(fraction=0.2)")
    run_server_app(strategy, make(), 2, workflow)
    assert inner.counts == [(3, 0)] * 2
    last = strategy.ledger.round(2)
    assert (last["bytes_up"] < last["bytes_up_dense"] / 3) == is_compressed
    assert ("cannot read compressed models" in caplog.text) != is_compressed
    assert "rejected the request" not in caplog.text


def test_attributes_are_set_on_the_wrapped_client():
    wrapper = CompressedClient(client := Quadratic(0))
    wrapper.index, wrapper.added = 5, 1
    assert (client.index, client.added, wrapper.index) == (5, 1, 5)
    del wrapper.added
    assert not hasattr(client, "added")


def test_a_context_of_another_type_is_rejected():
    with pytest.raises(SettingError, match="argument of client_fn"):
        CompressedClient(Quadratic(0), context="0")
