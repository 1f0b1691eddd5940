"""Clients do not download an initial model that their ``get_parameters`` returns."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from flwr.app import Context
from flwr.clientapp import ClientApp
from flwr.common import FitIns, ndarrays_to_parameters
from flwr.server import SimpleClientManager

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.wire.requests import OFFERED_KEY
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
from tests.support.small_runs import logged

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


def run(sites, strategy=None, **options):
    """Train two rounds; return the size of each client's first messages."""
    strategy = strategy or create_strategy()
    clients = [CompressedClient(site, **options) for site in sites]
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


def test_equal_clients_do_not_download_the_model(is_deployed):
    sites = [Site(i) for i in range(3)]
    with logged() as lines:
        assert max(run(sites)) < 0.06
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
    assert not [line for line in lines if line.startswith("Compress")]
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


@pytest.mark.parametrize("case", ["off", "explicit", "server's model", "no downlink"])
def test_the_method_is_not_called_without_need(case):
    sites = [Site(i) for i in range(3)]
    if case == "server's model":
        run(sites, Compressed(Counting()))
    elif case == "no downlink":
        run(sites, Compressed(Counting(initial_parameters=None), downlink=None))
    else:
        run(sites, initial_arrays=False if case == "off" else initial_model())
    assert sites[1].calls == ["fit"] * 2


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
        return CompressedClient(Site(i), name=i, memory=str(tmp_path))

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
        connect("warm-up", lambda: CompressedClient(WarmingUp(2))),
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
    for setting in None, False:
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
        return client.to_client() if uses_mod else CompressedClient(client)

    strategy = create_strategy(min_fit_clients=1, fraction_fit=0.1)  # all evaluate
    app = ClientApp(client_fn, [CompressionMod()] if uses_mod else [])
    run_server_app(strategy, app, 1)
    assert calls == ["get_parameters", "get_parameters", "fit"]
    row = strategy.ledger.round(1)
    assert row["bytes_down"] < 4 * 0.06 * MODEL_BYTES
    assert row["bytes_down_evaluate"] < 3 * 0.06 * MODEL_BYTES
