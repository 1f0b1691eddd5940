"""Every call through a client's proxy is compressed, counted and has a timeout."""

import copy
import gc
from threading import Event

import numpy as np
import pytest
from flwr.common import (
    EvaluateIns,
    FitIns,
    GetParametersIns,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from flwr.server import Server, SimpleClientManager
from flwr.server.server import fit_clients
from flwr.server.strategy import FedAvg

from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed
from tests.support.clock import NEARLY_STOPPED, Clock
from tests.support.downlink_runs import downlink_of, read_reference
from tests.support.legacy_runs import (
    Counting,
    Quadratic,
    distance,
    fedavg,
    initial_model,
    options,
    plain,
    train,
    wrapped,
)

TOPK = "topk(fraction=0.1)"


def compress(inner):
    return Compressed(inner, TOPK, downlink="topk(fraction=0.2)")


def build(strategy, proxies, server_class=Server):
    manager = SimpleClientManager()
    for proxy in proxies:
        manager.register(proxy)
    server = server_class(client_manager=manager, strategy=strategy)
    server.set_max_workers(1)  # in Python 3.11, numpy.load can fail in several threads
    return server


def assert_counted(strategy, proxies):
    """The ledger omits only the request, and the list of the arrays."""
    sent, ledger = sum(proxy.tensor_bytes for proxy in proxies), strategy.ledger
    assert 0 <= sent - ledger.bytes_of() < 250 * len(ledger.entries)


def scaled(parameters, factor):
    return ndarrays_to_parameters(
        [x * np.float32(factor) for x in parameters_to_ndarrays(parameters)]
    )


class Flaky(Quadratic):
    num_calls = 0

    def fit(self, parameters, config):
        self.num_calls += 1
        if self.num_calls % 2:
            raise MemoryError
        return super().fit(parameters, config)


PREPARATIONS = {
    "own config": lambda server, proxy, ins: FitIns(ins.parameters, {"a": proxy.cid}),
    "edited model": lambda server, proxy, ins: FitIns(scaled(ins.parameters, 0.99), {}),
    "own instruction": lambda server, proxy, ins: FitIns(server.parameters, {}),
    "retry": lambda server, proxy, ins: ins,
}


def editing(prepare):
    class Editing(Server):
        def fit_round(self, server_round, timeout):
            about = server_round, self.parameters, self._client_manager
            pairs = self.strategy.configure_fit(*about)
            pairs = [(proxy, prepare(self, proxy, ins)) for proxy, ins in pairs]
            for _ in range(2):
                results, failures = fit_clients(pairs, 1, timeout, server_round)
                if results:
                    break
            assert not failures
            return *self.strategy.aggregate_fit(server_round, results, failures), None

    return Editing


@pytest.mark.parametrize("name", PREPARATIONS)
def test_a_server_may_change_or_repeat_its_instructions(name, caplog):
    cls, server = Flaky if name == "retry" else Quadratic, editing(PREPARATIONS[name])
    expected, _ = train(fedavg(fraction_evaluate=0.0), plain(cls), 4, server)
    strategy, proxies = Compressed(fedavg(fraction_evaluate=0.0)), wrapped(cls)
    model, _ = train(strategy, proxies, 4, server)
    assert distance(model, expected) < 0.1 * distance(initial_model(), expected)
    last = strategy.ledger.round(4)
    for way in "up", "down":
        assert last[f"bytes_{way}"] < last[f"bytes_{way}_dense"] / 5
    assert "Compressed:" not in "".join(
        r.message for r in caplog.records if r.levelno > 20
    )


def test_the_server_knows_each_personal_model_bit_for_bit():
    errors = []
    lags = []
    sent = {}

    def prepare(server, proxy, ins):
        index = int(proxy.cid[1:])
        sent[index] = scaled(ins.parameters, 0.9 + index / 10 + 0.01)
        return FitIns(sent[index], {})

    class Checking(Quadratic):
        def fit(self, parameters, config):
            own = parameters_to_ndarrays(sent[self.index])
            link = downlink_of(strategy)
            (client,) = (key for key in link.clients if key.endswith(f"-{self.index}"))
            known = read_reference(link, client)
            errors.append(distance([parameters[int(n)] for n in known], known.values()))
            result = super().fit(parameters, config)
            lags.append(distance(parameters, own) / distance(parameters, result[0]))
            return result

    strategy = Compressed(fedavg(fraction_evaluate=0.0), TOPK, "ef(ahead=0)")
    train(strategy, wrapped(Checking), 3, editing(prepare))
    assert errors == [0.0] * 9
    assert max(lags) < 1.0  # the error of a copy is below one update
    last = strategy.ledger.round(3)
    assert last["bytes_down"] < last["bytes_down_dense"] / 4
    assert strategy.ledger.round(3)["bytes_up"] < 15_000


class CallingClients(FedAvg):
    """Calls the clients wherever a strategy can."""

    def initialize_parameters(self, client_manager):
        (self.first,) = client_manager.sample(1)
        return self.first.get_parameters(GetParametersIns({}), None, 0).parameters

    def aggregate_fit(self, server_round, results, failures):
        model, metrics = super().aggregate_fit(server_round, results, failures)
        for proxy, _ in results:
            ins = EvaluateIns(model, {})
            assert proxy.evaluate(ins=ins, timeout=None, group_id=server_round).loss > 0
        return model, metrics


def test_the_calls_of_a_strategy_are_compressed_and_counted():
    strategy, proxies = (
        compress(CallingClients(**options(fraction_evaluate=0.0))),
        wrapped(),
    )
    train(strategy, proxies, 3)
    assert_counted(strategy, proxies)
    first, last = strategy.ledger.round(1), strategy.ledger.round(3)
    assert first["bytes_up_evaluate"] > sum(x.nbytes for x in initial_model())
    assert (last["bytes_down_evaluate"], last["num_replies"]) == (0, 3)
    assert last["bytes_down"] < last["bytes_down_dense"] / 5


def test_a_server_that_configures_no_round_is_compressed():
    class Own(Server):
        def fit_round(self, server_round, timeout):
            proxies = self._client_manager.all().values()
            pairs = [(proxy, FitIns(self.parameters, {})) for proxy in proxies]
            results, failures = fit_clients(pairs, 1, timeout, server_round)
            return *self.strategy.aggregate_fit(server_round, results, failures), None

    strategy, proxies = compress(fedavg(fraction_evaluate=0.0)), wrapped()
    train(strategy, proxies, 3, Own)
    assert [row["num_replies"] for row in strategy.ledger.rounds()] == [3] * 3
    assert strategy.ledger.round(3)["bytes_up"] < 15_000
    assert_counted(strategy, proxies)


def test_rounds_without_compression_are_counted():
    class Labelled(Quadratic):
        def fit(self, parameters, config):
            return [*super().fit(parameters[:3], config)[0], np.array(["w"])], 1, {}

    class First(FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            return results[0][1].parameters, {}

    proxies = wrapped(Labelled)[:2] + plain(Labelled)[2:]
    train(strategy := compress(First(**options(fraction_evaluate=0.0))), proxies, 3)
    assert [row["num_replies"] for row in strategy.ledger.rounds()] == [3] * 3
    assert_counted(strategy, proxies)


@pytest.mark.parametrize(("round_timeout", "node_timeout"), [(1.0, 600), (None, 1.0)])
def test_a_registration_that_never_returns_times_out(
    round_timeout, node_timeout, monkeypatch
):
    Clock(monkeypatch, NEARLY_STOPPED)  # the other clients meet their deadlines
    proxies, thaw, timeouts, returned = wrapped(), Event(), [], []

    def freeze(ins, timeout, group_id):
        timeouts.append(timeout)
        returned.append(thaw.wait(120))

    proxies[0].get_properties = freeze
    strategy = Compressed(Counting(), "identity()", node_timeout=node_timeout)
    build(strategy, proxies).fit(2, round_timeout)
    assert not returned
    thaw.set()
    assert (timeouts, strategy.counts) == ([1.0], [(3, 0)] * 2)


class Continuing(Server):
    def _get_initial_parameters(self, server_round, timeout):
        if self.parameters.tensors:
            return self.parameters
        return super()._get_initial_parameters(server_round, timeout)


@pytest.mark.parametrize("server_class", [Server, Continuing])
def test_fit_in_a_loop_is_one_run(server_class, caplog):
    expected, _ = train(once := compress(fedavg()), wrapped(), 4)
    server = build(strategy := compress(fedavg()), wrapped(), server_class)
    for _ in range(4):
        server.fit(1, None)
        strategy.initial_parameters = server.parameters
    assert distance(parameters_to_ndarrays(server.parameters), expected) < 1e-3
    assert strategy.ledger.bytes_of() == pytest.approx(once.ledger.bytes_of(), rel=0.02)
    assert [row["round"] for row in strategy.ledger.rounds()] == [1, 2, 3, 4]
    assert "a new run begins" not in caplog.text


@pytest.mark.parametrize("has_new_wrapper", [False, True])
def test_a_loop_that_starts_new_runs_is_reported(has_new_wrapper, caplog):
    server = build(compress(fedavg()), wrapped())
    server.fit(1, None)
    if has_new_wrapper:
        server.strategy = compress(fedavg())
    server.strategy.initial_parameters = scaled(server.parameters, 0.5)
    server.fit(1, None)
    assert len(server.strategy.ledger.rounds()) == 1
    assert caplog.text.count("a new run begins") == 1


@pytest.mark.parametrize("keeps_wrapper", [False, True])
def test_a_plain_strategy_after_a_run_is_not_compressed(keeps_wrapper):
    proxies, kept = wrapped(), [compress(fedavg())]
    train(kept[0], proxies, 1 + keeps_wrapper)
    if not keeps_wrapper:
        kept.clear()
        gc.collect()
    model, _ = train(fedavg(), proxies, 3)
    assert distance(model, train(fedavg(), plain(), 3)[0]) < 1e-6


def test_a_copy_of_a_proxy_has_its_own_methods():
    train(strategy := compress(fedavg()), proxies := wrapped(), 1)
    other = copy.deepcopy(proxies[0])
    assert other.fit.__self__ is other
    assert strategy.ledger.entries


def test_an_error_of_the_wrapper_does_not_count_as_a_client_failure():
    class Own(Server):
        def fit_round(self, server_round, timeout):
            pairs = [(p, FitIns(self.parameters, {})) for p in proxies]
            return self.strategy.aggregate_fit(1, *fit_clients(pairs, 1, None, 1))

    proxies = wrapped()
    with pytest.raises(SettingError, match="indices of the model's 3 arrays"):
        train(Compressed(fedavg(), exact=[3]), proxies, 1, Own)


def test_a_warm_up_gets_no_advice_to_wrap_the_server(caplog, monkeypatch):
    monkeypatch.setattr("fl_lowrank.clients.run_log._logged", {})
    proxies = wrapped()
    for proxy in proxies * 2:
        proxy.fit(FitIns(options()["initial_parameters"], {}), None, 0)
    train(compress(fedavg()), proxies, 1)
    assert "does not request compression" not in caplog.text


def test_an_assigned_setting_applies_unless_the_strategy_has_that_name(caplog):
    inner = fedavg()
    inner.seed = 1
    strategy = Compressed(inner)
    strategy.uplink, strategy.seed = "identity()", 2
    model, _ = train(strategy, wrapped(), 1)
    assert distance(model, train(fedavg(), plain(), 1)[0]) < 1e-5
    assert (inner.seed, hasattr(inner, "uplink")) == (2, False)
    assert "strategy.seed refers to that of FedAvg" in caplog.text
    with pytest.raises(SettingError):
        strategy.feedback = "unknown"
