"""Legacy strategies and servers behave under `Compressed` as they do without it."""

import copy
import inspect
import pickle
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.common import (
    FitIns,
    FitRes,
    GetPropertiesIns,
    Parameters,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from flwr.server import Server, SimpleClientManager
from flwr.server import strategy as strategies
from flwr.server.server import fit_clients
from flwr.server.strategy import FedAvg, Strategy

from fl_lowrank.clients import CompressedClient
from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed
from tests.support.legacy_runs import (
    NUM_CLIENTS,
    SHAPES,
    LargeQuadratic,
    LocalProxy,
    Quadratic,
    distance,
    fedavg,
    initial_model,
    large_parameters,
    options,
    plain,
    proxies_of,
    train,
    wrapped,
)

LOSSLESS = "identity()"
TOPK = "topk(fraction=0.3)"
STRATEGIES = {
    "FedAvg": fedavg,
    "FedAvg, not in place": lambda: fedavg(inplace=False),
    "FedProx": lambda: strategies.FedProx(proximal_mu=0.1, **options()),
    "FedAdam": lambda: strategies.FedAdam(**options()),
    "FedAvgM": lambda: strategies.FedAvgM(server_momentum=0.5, **options()),
    "Krum": lambda: strategies.Krum(num_clients_to_keep=3, **options()),
    "FedMedian": lambda: strategies.FedMedian(**options()),
    "fixed clipping": lambda: strategies.DifferentialPrivacyServerSideFixedClipping(
        fedavg(), 0.0, 5.0, NUM_CLIENTS
    ),
}


@pytest.mark.parametrize("name", STRATEGIES)
def test_lossless_compression_trains_the_plain_model(name):
    expected, plain_history = train(STRATEGIES[name](), plain())
    model, history = train(Compressed(STRATEGIES[name](), LOSSLESS), wrapped())
    assert distance(model, expected) < 1e-4
    losses = history.losses_distributed, plain_history.losses_distributed
    np.testing.assert_allclose(*losses, rtol=1e-4)


def test_defaults_reach_the_plain_model_with_fewer_bytes():
    dense, proxies, strategy = plain(), wrapped(), Compressed(fedavg())
    expected, _ = train(fedavg(), dense, 12)
    model, _ = train(strategy, proxies, 12)
    assert distance(model, expected) < 0.05 * distance(initial_model(), expected)
    for direction in ("up", "down"):
        sent, full = (
            sum(getattr(proxy, f"bytes_{direction}") for proxy in group)
            for group in (proxies, dense)
        )
        counted = strategy.ledger.bytes_of(direction=direction)
        assert counted < sent < full / 5
        assert sent < counted + 500 * 2 * 12 * NUM_CLIENTS  # headers only


def test_error_feedback_delivers_what_compression_drops():
    class Constant(Quadratic):
        def fit(self, parameters, config):
            moves = config["round"] == 1
            return (super().fit(parameters, {})[0] if moves else parameters), 1, {}

    def run(wrap, proxies):
        inner = fedavg(on_fit_config_fn=lambda r: {"round": r}, fraction_evaluate=0.0)
        return train(wrap(inner), proxies(Constant), 5)[0]

    expected = run(lambda inner: inner, plain)
    for feedback, is_complete in ("ef", True), ("plain", False):
        model = run(
            lambda s, f=feedback: Compressed(s, TOPK, f, downlink=None), wrapped
        )
        assert (distance(model, expected) < 1e-3) == is_complete


def test_aggregate_fit_gets_ordinary_results_and_real_proxies():
    metrics = {"bool": True, "int": 3, "float": 0.5, "str": "ü", "bytes": b"\0"}

    class Reporting(Quadratic):
        def fit(self, parameters, config):
            assert config == {"for": f"c{self.index}", "flag": False}
            return *super().fit(parameters, config)[:2], metrics

    class Recording(FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            clients = client_manager.all().values()
            configs = ({"for": c.cid, "flag": False} for c in clients)
            return [
                (client, FitIns(parameters, config))
                for client, config in zip(clients, configs, strict=True)
            ]

        def aggregate_fit(self, rnd, results, failures):
            self.seen = results
            return super().aggregate_fit(rnd, results, failures)[0], {"round": rnd}

    proxies, strategy = wrapped(Reporting), Compressed(Recording(**options()))
    _, history = train(strategy, proxies, 2)
    assert history.metrics_distributed_fit == {"round": [(1, 1), (2, 2)]}
    assert {id(proxy) for proxy, _ in strategy.seen} == set(map(id, proxies))
    for proxy, res in strategy.seen:
        assert (type(res), type(res.parameters)) == (FitRes, Parameters)
        assert res.metrics == metrics
        assert res.num_examples == 10 * (int(proxy.cid[1:]) + 1)
        arrays = parameters_to_ndarrays(res.parameters)
        assert [(x.shape, x.dtype) for x in arrays] == [(s, "float32") for s in SHAPES]


def test_the_wrapper_can_replace_the_inner_strategy():
    inner = fedavg()
    inner.seed, inner.checkpoint = 7, "model.pt"
    strategy = Compressed(inner, seed=1)
    assert all(isinstance(strategy, cls) for cls in (Compressed, Strategy, FedAvg))
    assert (strategy.seed, strategy.checkpoint) == (7, "model.pt")
    strategy.fraction_fit, strategy.added = 0.5, 1
    assert (inner.fraction_fit, inner.added) == (0.5, 1)
    assert repr(strategy) == f"Compressed({inner!r})"
    train(strategy, wrapped(), 1)
    for other in pickle.loads(pickle.dumps(strategy)), copy.deepcopy(strategy):
        assert type(other) is type(strategy)
        assert other.added == 1


def test_attributes_of_the_app_take_precedence(tmp_path):
    inner = fedavg()
    inner.ledger, inner.strategy = ["block"], "fedavg"
    strategy = Compressed(inner, LOSSLESS, checkpoint=tmp_path / "checkpoint")
    strategy.start = 12.5
    train(strategy, wrapped(), 1)
    assert (strategy.ledger, strategy.start, inner.start) == (["block"], 12.5, 12.5)


def test_the_signature_shows_the_settings():
    assert {"uplink", "resume"} <= inspect.signature(Compressed).parameters.keys()


def test_a_subclass_of_compressed_can_override_legacy_methods():
    class Counting(Compressed):
        num_calls = 0

        def aggregate_evaluate(self, *args):
            self.num_calls += 1
            return super().aggregate_evaluate(*args)

    strategy = Counting(fedavg())
    _, history = train(strategy, wrapped(), 2)
    assert strategy.num_calls == len(history.losses_distributed) == 2


def test_initial_model_and_properties_come_from_the_client():
    class Described(Quadratic):
        def get_properties(self, config):
            return {"index": self.index, **config}

    proxies = wrapped(Described)
    seen = []
    inner = fedavg(initial_parameters=None, evaluate_fn=lambda *a: seen.append(a[1]))
    train(Compressed(inner), proxies, 1)
    assert distance(seen[0], initial_model()) == 0.0
    res = proxies[1].get_properties(GetPropertiesIns({"a": 1}), None, 0)
    assert res.properties == {"index": 1, "a": 1}


def test_a_custom_server_reads_results_and_passes_extra_arguments():
    class Averaging(FedAvg):
        def aggregate_fit(self, server_round, results, failures, *, mean):
            return mean, {}, "extra"

    class Custom(Server):
        def fit_round(self, server_round, timeout):
            assert isinstance(self.strategy, Averaging)
            pairs = self.strategy.configure_fit(
                server_round, self.parameters, self._client_manager
            )
            assert {proxy for proxy, _ in pairs} == {
                *self._client_manager.all().values()
            }
            results, failures = fit_clients(pairs, 1, timeout, server_round)
            copies = [copy.deepcopy(res.parameters) for _, res in results]
            models = map(parameters_to_ndarrays, copies)
            mean = [np.mean(x, axis=0) for x in zip(*models, strict=True)]
            model, _, extra = self.strategy.aggregate_fit(
                server_round, results, failures, mean=ndarrays_to_parameters(mean)
            )
            assert extra == "extra"
            return model, {}, (results, failures)

    expected, _ = train(Averaging(**options()), plain(), 3, Custom)
    strategy = Compressed(Averaging(**options()), LOSSLESS)
    model, _ = train(strategy, wrapped(), 3, Custom)
    assert distance(model, expected) < 1e-5


def test_partial_participation_registers_only_sampled_clients():
    class FirstTwo(SimpleClientManager):
        def sample(self, num_clients, min_num_clients=None, criterion=None):
            return list(self.all().values())[:2]

    proxies, strategy = wrapped(), Compressed(fedavg())
    train(strategy, proxies, 2, manager=FirstTwo())
    assert set(strategy.ledger.clients) == {"partition-0", "partition-1"}
    assert proxies[2].bytes_down == 0


@pytest.mark.parametrize("key", ["lr", "learning_rate"])
@pytest.mark.parametrize("kind", [float, str])
def test_residuals_are_rescaled_when_the_learning_rate_changes(key, kind):
    """An update of round 1 that arrives in round 2 is multiplied by 0.1 / 0.2."""

    change = np.zeros(1000, np.float32)
    change[:2] = 2.0, 1.0

    class Once(Quadratic):
        def fit(self, parameters, config):
            if float(config[key]) == 0.2:
                parameters = [parameters[0] + change]
            return parameters, 1, {}

    inner = fedavg(
        num_clients=1,
        fraction_evaluate=0.0,
        initial_parameters=ndarrays_to_parameters([np.zeros_like(change) - 3]),
        on_fit_config_fn=lambda r: {key: kind(0.2 / r)},
    )
    strategy = Compressed(inner, "0: topk(k=1)", "ef(ahead=0)")
    (model,), _ = train(strategy, wrapped(Once, 1), 2)
    np.testing.assert_allclose(model[:2] + 3, [2.0, 0.5], rtol=1e-3)


def test_feedback_with_a_server_side_sum_works_for_every_strategy():
    expected, _ = train(fedavg(), plain(), 10)
    strategy = Compressed(fedavg(), "topk(fraction=0.5)", "ef21", downlink=None)
    model, _ = train(strategy, wrapped(), 10)
    assert distance(model, expected) < 0.1 * distance(initial_model(), expected)


def test_uplink_none_only_counts_bytes():
    dense, proxies, strategy = plain(), plain(), Compressed(fedavg(), None)
    train(fedavg(), dense, 2)
    train(strategy, proxies, 2)
    assert [p.bytes_down for p in proxies] == [p.bytes_down for p in dense]
    size = sum(map(len, ndarrays_to_parameters(initial_model()).tensors))
    assert strategy.ledger.round(2)["bytes_up"] == NUM_CLIENTS * size


@pytest.mark.parametrize("name", ["FedAvg", "FedAdam", "FedAvgM"])
def test_a_resumed_run_ends_with_the_uninterrupted_model(name, tmp_path):
    class Ordered(Compressed):
        def aggregate_fit(self, server_round, results, failures):
            results.sort(key=lambda pair: pair[0].cid)  # Flower's order is random
            return super().aggregate_fit(server_round, results, failures)

    def run(folder, stops):
        for num_rounds in stops:  # server and clients are restarted
            path = tmp_path / folder / "checkpoint"
            resume = path if path.exists() else None
            strategy = Ordered(STRATEGIES[name](), checkpoint=path, resume=resume)
            clients = [
                CompressedClient(Quadratic(i), name=i, memory=str(path.parent))
                for i in range(NUM_CLIENTS)
            ]
            model, history = train(strategy, proxies_of(clients), num_rounds)
        return model, history, strategy.ledger

    expected, *_ = run("once", [4])
    model, history, ledger = run("twice", [2, 4])
    assert distance(model, expected) == 0.0
    assert [number for number, _ in history.losses_distributed] == [2, 3, 4]
    assert [row["num_replies"] for row in ledger.rounds()] == [NUM_CLIENTS] * 4


def test_resuming_needs_no_initial_parameters_but_rejects_another_model(tmp_path):
    path = tmp_path / "checkpoint"
    for name, initial in ("asked", None), ("given", options()["initial_parameters"]):
        path = tmp_path / name
        inner = fedavg(initial_parameters=initial)
        saved, _ = train(Compressed(inner, checkpoint=path), wrapped(), 2)
        inner = fedavg(initial_parameters=initial)
        model, _ = train(Compressed(inner, resume=path), wrapped(), 2)
        assert distance(model, saved) == 0.0
    other = fedavg(initial_parameters=ndarrays_to_parameters([np.zeros(3)]))
    with pytest.raises(SettingError, match="same model"):
        train(Compressed(other, resume=path), wrapped(), 3)


def test_clients_built_for_every_call_keep_their_residuals():
    def run(proxies):
        return train(Compressed(fedavg(), TOPK, downlink=TOPK), proxies, 4)[0]

    rebuilt = [
        LocalProxy(f"c{i}", lambda i=i: CompressedClient(Quadratic(i)))
        for i in range(NUM_CLIENTS)
    ]
    assert distance(run(rebuilt), run(wrapped())) < 1e-5


def test_without_registration_no_properties_are_requested(monkeypatch):
    monkeypatch.delattr(LocalProxy, "get_properties")
    clients = [CompressedClient(LargeQuadratic(i)) for i in range(NUM_CLIENTS)]
    inner = fedavg(initial_parameters=large_parameters())
    strategy = Compressed(inner, registration=False)
    _, history = train(strategy, proxies_of(clients), 3)
    assert len(history.losses_distributed) == 3
    last = strategy.ledger.round(3)
    assert last["bytes_up"] < last["bytes_up_dense"] / 8


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Compressed(fedavg(), moments=True), "legacy API"),
        (lambda: Compressed(FedAvg), r"its class; write FedAvg\(\)"),
        (lambda: Compressed(Compressed(fedavg())), "already"),
        (lambda: Compressed(fedavg()).start(None, None), "start_server"),
        (lambda: Compressed(strategies.FedXgbBagging()), "XGBoost"),
        (
            lambda: Compressed(
                strategies.DifferentialPrivacyClientSideFixedClipping(
                    fedavg(), 1, 1, 3
                ),
                feedback="ef21",
            ),
            'use feedback="ef"',
        ),
        (lambda: CompressedClient(Quadratic), "found the class Quadratic"),
        (lambda: CompressedClient(lambda context: None), "inside client_fn"),
        (lambda: CompressedClient(Quadratic(0), name="a\n"), "printable"),
    ],
)
def test_invalid_usage_is_reported(make, text):
    with pytest.raises(SettingError, match=text):
        make()


def test_initial_parameters_need_only_their_attributes():
    """Hydra's ``instantiate`` replaces a dataclass by such an object."""
    initial = SimpleNamespace(**vars(fedavg().initial_parameters))
    clients = [CompressedClient(Quadratic(i), initial_arrays=initial) for i in range(3)]
    strategy = Compressed(fedavg(initial_parameters=initial))
    train(strategy, proxies_of(clients), 1)
    first = strategy.ledger.round(1)
    assert 0 < first["bytes_down"] < 2000
    assert first["bytes_up"] < first["bytes_up_dense"] / 4


def test_clients_without_names_draw_the_same_numbers_in_each_run():
    class Recording(FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            self.supports = {
                (
                    parameters_to_ndarrays(r.parameters)[0] != initial_model()[0]
                ).tobytes()
                for _, r in results
            }
            return None, {}

    def run(seed):
        inner = Recording(**options())
        proxies = proxies_of([CompressedClient(Quadratic(i)) for i in range(3)])
        train(Compressed(inner, "randk(fraction=0.1)", "plain", seed=seed), proxies, 1)
        return inner.supports

    first = run(0)
    assert len(first) == 3
    assert run(0) == first
    assert run(1).isdisjoint(first)
