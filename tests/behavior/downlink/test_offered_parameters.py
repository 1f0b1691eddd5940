"""With ``initial_arrays=True``, a client's ``get_parameters`` saves a download."""

import random
import secrets
import time
from dataclasses import replace

import numpy as np
import pytest
import torch
from flwr.app import Context, Metadata, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import EvaluateIns, FitIns, GetPropertiesIns, ndarrays_to_parameters
from flwr.compat.common import recorddict_compat as records
from flwr.server import SimpleClientManager
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE
from fl_lowrank.flower.internals import make_message
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import HELLO, OFFERED_KEY, REQUEST_KEY
from tests.support import small_runs
from tests.support.legacy_entry_points import run_server_app
from tests.support.legacy_runs import (
    Counting,
    LocalProxy,
    Quadratic,
    distance,
    initial_model,
    proxies_of,
    train,
)
from tests.support.small_runs import logged, quadratic_app

MODEL_BYTES = sum(x.nbytes for x in initial_model())


class Site(Quadratic):
    """Records its calls; ``results`` are those of ``get_parameters``, in order."""

    def __init__(self, index, *results):
        super().__init__(index)
        self.results, self.calls, self.received = list(results), [], []

    def get_parameters(self, config):
        self.calls.append("get_parameters")
        result = self.results.pop(0) if self.results else initial_model()
        if isinstance(result, Exception):
            raise result
        return result

    def fit(self, parameters, config):
        self.calls.append("fit")
        self.received.append(parameters)
        return super().fit(parameters, config)


class InOrder(SimpleClientManager):
    """Takes the initial model from the first client."""

    def sample(self, num_clients, *args, **kwargs):
        return list(self.clients.values())[:num_clients]


def create_strategy(**changes):
    return Compressed(Counting(**{"initial_parameters": None} | changes))


def run(sites, strategy=None, initial_arrays=True):
    """Train two rounds; return the size of each client's first messages."""
    strategy = strategy or create_strategy()
    clients = [CompressedClient(site, initial_arrays=initial_arrays) for site in sites]
    proxies = proxies_of(clients)
    sizes = [0] * len(sites)
    for i, proxy in enumerate(proxies):

        def record(name, ins, i=i):
            if name == "fit" and ins.config["round"] == 1:
                sizes[i] += sum(map(len, ins.parameters.tensors))

        proxy.on_instruction = record
    train(strategy, proxies, 2, manager=InOrder())
    assert strategy.counts == [(len(sites), 0)] * 2
    return np.array(sizes) / MODEL_BYTES


@pytest.fixture(params=[False, True], ids=["one process", "a process per message"])
def is_deployed(request, monkeypatch):
    name = "fl_lowrank.clients.offered_parameters.is_deployed"
    monkeypatch.setattr(name, lambda: request.param)
    return request.param


@pytest.mark.parametrize("server_has_model", [False, True])
def test_equal_clients_do_not_download_the_model(server_has_model, is_deployed):
    sites = [Site(i) for i in range(3)]
    strategy = Compressed(Counting()) if server_has_model else None
    with logged() as lines:
        assert max(run(sites, strategy)) < 0.06
    assert not [line for line in lines if line.startswith("Compress")]
    assert all(distance(site.received[0], initial_model()) == 0 for site in sites)
    assert sites[1].calls == ["get_parameters"] * (1 + is_deployed) + ["fit"] * 2


def test_other_weights_cost_no_more_than_without_an_offer():
    def create_sites():
        *body, head = initial_model()
        other = [2 * x for x in initial_model()]
        return [Site(0), Site(1, other), Site(2, *[[*body, 2 * head]] * 2)]

    with logged() as lines:
        offered = run(create_sites())
    (warning,) = [line for line in lines if line.startswith("Compress")]
    assert "different initial arrays from the server. 2 of 3 differ" in warning
    plain = run(create_sites(), initial_arrays=False)
    assert offered[1] == pytest.approx(plain[1], rel=0.01)
    assert offered[0] < offered[2] < plain[2] / 2


@pytest.mark.parametrize("result", [RuntimeError(), [], [np.array(["text"])], None])
@pytest.mark.parametrize("is_deployed", [True], indirect=True)
def test_a_failing_or_changing_method_costs_a_first_message(result, is_deployed):
    sites = [Site(0), Site(1, result), Site(2, initial_model(), result)]
    _, at_once, later = run(sites)
    assert 0.15 < at_once < later < 0.4
    assert sites[2].calls == ["get_parameters"] * 2 + ["fit"] * 2


@pytest.mark.parametrize("setting", [None, False, initial_model()])
def test_the_method_is_not_called_unless_the_user_asks(setting):
    sites = [Site(i) for i in range(3)]
    run(sites, initial_arrays=setting)
    assert sites[1].calls == ["fit"] * 2


def test_the_method_is_not_called_without_a_compressed_downlink():
    sites = [Site(i) for i in range(3)]
    run(sites, Compressed(Counting(initial_parameters=None), downlink=None))
    assert sites[1].calls == ["fit"] * 2


def register(client):
    """Return the fingerprints that a client offers to a new run."""
    request = replace(
        REQUEST_TEMPLATE,
        purpose=HELLO,
        run_id=secrets.token_bytes(16),
        asks_initial_arrays=True,
    )
    answer = client.get_properties(GetPropertiesIns({REQUEST_KEY: request.pack()}))
    assert "client-key" in answer.properties
    return answer.properties.get(OFFERED_KEY)


class InApp:
    """Calls a ClientApp as Flower does, with the methods of a client."""

    def __init__(self, app, context):
        self.app, self.context = app, context

    def call(self, message_type, content):
        metadata = Metadata(0, "", 0, 0, "", "", time.time(), 60, message_type)
        message = make_message(metadata=metadata, content=content)
        return self.app(message, self.context).content

    def get_properties(self, ins):
        content = records.getpropertiesins_to_recorddict(ins)
        return records.recorddict_to_getpropertiesres(
            self.call("get_properties", content)
        )

    def fit(self, ins):
        self.call("train", records.fitins_to_recorddict(ins, keep_input=True))

    def evaluate(self, ins):
        self.call("evaluate", records.evaluateins_to_recorddict(ins, keep_input=True))


def connect_twice(form):
    """Return one client as two runs, or two processes, would meet it."""
    site = Site(0)

    def create_context(node=5):
        return Context(1, node, {}, RecordDict(), {})

    def create_app():
        mod = CompressionMod(initial_arrays=True)
        return ClientApp(lambda context: site.to_client(), [mod])

    if form == "one wrapper":
        return [CompressedClient(site, initial_arrays=True)] * 2
    if form == "new wrapper":
        later = CompressedClient(site.to_client(), initial_arrays=True)
        return CompressedClient(site), later
    if form == "one mod":
        app = create_app()
        return InApp(app, create_context()), InApp(app, create_context())
    if form == "one Context":
        context = create_context()
        return InApp(create_app(), context), InApp(create_app(), context)

    class OfProcess(Site):
        pass

    app = ClientApp(lambda context: CompressedClient(OfProcess(0), initial_arrays=True))
    return InApp(app, create_context(-1)), InApp(app, create_context(-1))


@pytest.mark.parametrize("task", ["fit", "evaluate"])
@pytest.mark.parametrize(
    "form", ["one wrapper", "new wrapper", "one mod", "one Context", "start_client"]
)
def test_a_client_that_has_received_a_model_never_offers_arrays(form, task):
    first, later = connect_twice(form)
    assert register(later)
    ins = FitIns if task == "fit" else EvaluateIns
    getattr(first, task)(ins(ndarrays_to_parameters(initial_model()), {}))
    assert not register(later)


def test_a_resumed_run_gets_no_offer_from_a_client_without_state(tmp_path):
    def run_until(last_round, **settings):
        sites = [Site(i) for i in range(3)]
        clients = [CompressedClient(site, initial_arrays=True) for site in sites]
        strategy = Compressed(Counting(), checkpoint=tmp_path / "run", **settings)
        train(strategy, proxies_of(clients), last_round)
        return [site.calls for site in sites]

    assert ["get_parameters", "fit"] in run_until(1)
    assert run_until(2, resume=tmp_path / "run") == [["fit"]] * 3


def test_the_message_api_says_what_to_pass_instead():
    app = quadratic_app([CompressionMod(initial_arrays=True)])
    with pytest.raises(ProtocolError, match="pass the initial model, or a function"):
        small_runs.train(Compressed(FedAvg()), grid=LoopbackGrid(app, 2))


def test_only_large_arrays_of_untrained_clients_are_offered(tmp_path, monkeypatch):
    # Each client has its own process, so no copy stands in for get_parameters.
    name = "fl_lowrank.clients.offered_parameters.get_run_cache"
    monkeypatch.setattr(name, lambda run_id: {})
    offers = {}

    def connect(cid, client):
        def record(name, result):
            if name == "get_properties":
                offers[cid] = len(result.properties.get(OFFERED_KEY, b"")) // 8

        proxy = LocalProxy(cid, client)
        proxy.on_result = record
        return proxy

    def create(i):
        return CompressedClient(
            Site(i), name=i, memory=str(tmp_path), initial_arrays=True
        )

    def between_rounds(round_, parameters, config):
        if round_ == 0:
            proxies[2].fit(FitIns(ndarrays_to_parameters([]), {}), None, 0)
        if round_ == 1:
            manager.unregister(proxies[0])
            manager.register(connect("restarted", lambda: create(0)))

    class WarmingUp(Site):
        def fit(self, parameters, config):
            return super().fit(parameters or initial_model(), config)

    veteran = create(1)
    veteran.fit(FitIns(ndarrays_to_parameters(initial_model()), {}))
    proxies = [
        connect("new", lambda: create(0)),
        connect("earlier run", lambda: veteran),
        connect("warm-up", lambda: CompressedClient(WarmingUp(2), initial_arrays=True)),
    ]
    manager = InOrder()
    train(create_strategy(evaluate_fn=between_rounds), proxies, 2, manager=manager)
    assert offers == {"new": 2, "earlier run": 0, "warm-up": 0, "restarted": 0}


def test_the_call_leaves_the_generators_unchanged():
    numpy_random = np.random  # apps use its legacy generator

    def draw():
        return random.random(), numpy_random.rand(), float(torch.rand(()))

    class Drawing(Site):
        def get_parameters(self, config):
            draw()
            return super().get_parameters(config)

    draws = []
    for setting in True, False:
        numpy_random.seed(0)
        torch.manual_seed(0)
        run([Drawing(i) for i in range(3)], initial_arrays=setting)
        draws.append(draw())
    assert draws[0] == draws[1]


@pytest.mark.parametrize("uses_mod", [False, True])
def test_late_clients_of_a_shared_module_offer_the_kept_copy(uses_mod):
    shared = initial_model()
    calls = []

    class InPlace(Quadratic):
        def get_parameters(self, config):
            calls.append("get_parameters")
            return shared

        def fit(self, parameters, config):
            calls.append("fit")
            shared[:], *others = super().fit(parameters, {"learning_rate": 0.01})
            return shared, *others

    def client_fn(context: Context):
        client = InPlace(int(context.node_config["partition-id"]))
        return (
            client.to_client()
            if uses_mod
            else CompressedClient(client, initial_arrays=True)
        )

    strategy = create_strategy(min_fit_clients=1, fraction_fit=0.1)  # all evaluate
    app = ClientApp(
        client_fn, [CompressionMod(initial_arrays=True)] if uses_mod else []
    )
    run_server_app(strategy, app, 1)
    assert calls == ["get_parameters", "get_parameters", "fit"]
    row = strategy.ledger.round(1)
    assert row["bytes_down"] < 4 * 0.06 * MODEL_BYTES
    assert row["bytes_down_evaluate"] < 3 * 0.06 * MODEL_BYTES
