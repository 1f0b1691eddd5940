"""A legacy client's failure loses at most its residual, and never ends the run."""

import numpy as np
import pytest
from flwr.client import NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.server import Server, SimpleClientManager
from flwr.server.server import fit_clients
from flwr.server.strategy.aggregate import aggregate_inplace

from fl_lowrank.clients import CompressedClient
from fl_lowrank.errors import WireError
from fl_lowrank.legacy import wire
from fl_lowrank.legacy.arrays import to_record
from fl_lowrank.strategies import Compressed
from tests.support.legacy_runs import (
    NUM_CLIENTS,
    Counting,
    LocalProxy,
    Quadratic,
    distance,
    fedavg,
    initial_model,
    options,
    plain,
    proxies_of,
    train,
    wrapped,
)


def assert_converged(model):
    expected, _ = train(fedavg(), plain(), 10)
    assert distance(model, expected) < 0.1 * distance(initial_model(), expected)


def raise_error(trained):
    raise RuntimeError("out of memory")


@pytest.mark.parametrize("fault", [raise_error, lambda m: [x * np.nan for x in m]])
def test_a_client_that_fails_once_is_a_failure_of_that_round(fault):
    class Failing(Quadratic):
        def fit(self, parameters, config):
            trained, *others = super().fit(parameters, config)
            fails = (self.index, config["round"]) == (1, 2)
            return fault(trained) if fails else trained, *others

    strategy = Compressed(Counting())
    model, _ = train(strategy, wrapped(Failing), 10)
    assert strategy.counts == [(3, 0), (2, 1)] + [(3, 0)] * 8
    assert_converged(model)


def lose(res):
    raise TimeoutError


def truncate(res):
    res.parameters.tensors[0] = res.parameters.tensors[0][:-40]


def empty(res):
    res.parameters.tensors.clear()


@pytest.mark.parametrize("fault", [lose, truncate, empty])
def test_a_lost_or_corrupted_reply_is_a_failure_of_that_round(fault):
    proxies = wrapped()

    def fit(ins, timeout, group_id):
        res = LocalProxy.fit(proxies[0], ins, timeout, group_id)
        if group_id == 2:
            fault(res)
        return res

    proxies[0].fit = fit
    strategy = Compressed(Counting())
    model, _ = train(strategy, proxies, 10)
    assert strategy.counts == [(3, 0), (2, 1)] + [(3, 0)] * 8
    assert_converged(model)


def test_a_server_that_never_calls_aggregate_fit_survives_a_lost_reply():
    class Own(Server):
        def fit_round(self, server_round, timeout):
            about = server_round, self.parameters, self._client_manager
            pairs = self.strategy.configure_fit(*about)
            results, failures = fit_clients(pairs, 1, timeout, server_round)
            model = aggregate_inplace(results)
            return ndarrays_to_parameters(model), {}, (results, failures)

    class Failing(Quadratic):
        def fit(self, parameters, config):
            if (self.index, config["round"]) == (1, 1):
                raise TimeoutError
            return super().fit(parameters, config)

    strategy = Compressed(Counting(fraction_evaluate=0.0), "topk(fraction=0.05)")
    train(strategy, wrapped(Failing), 2, Own)
    last = strategy.ledger.round(2)
    assert last["num_replies"] == NUM_CLIENTS
    assert last["bytes_up"] < last["bytes_up_dense"] / 5


def test_a_corrupted_request_is_rejected_without_an_exception(caplog):
    proxies = wrapped()

    def fit(ins, timeout, group_id):
        if group_id == 2:
            ins.parameters.tensors[0] = ins.parameters.tensors[0][:-1]
        return LocalProxy.fit(proxies[0], ins, timeout, group_id)

    proxies[0].fit = fit
    strategy = Compressed(Counting())
    train(strategy, proxies, 3)
    assert strategy.counts == [(3, 0), (2, 1), (3, 0)]
    assert f"client c0: {wire.REJECTED}" in caplog.text


@pytest.mark.parametrize("name", [None, "hospital"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_client_that_reconnects_misses_no_round(name, restarts, tmp_path):
    def connect(cid, folder):
        client = CompressedClient(
            Quadratic(0), name=name, memory=str(tmp_path / folder)
        )
        return LocalProxy(cid, lambda: client)

    manager, first = SimpleClientManager(), connect("first", "a")

    def reconnect(server_round, *_):
        if server_round == 3:
            manager.unregister(first)
            again = connect("second", "b") if restarts else LocalProxy("2", first.make)
            manager.register(again)

    strategy = Compressed(Counting(evaluate_fn=reconnect, fraction_evaluate=0.0))
    model, _ = train(strategy, [first, *wrapped()[1:]], 10, manager=manager)
    assert strategy.counts == [(3, 0)] * 10
    assert len(strategy.ledger.clients) == NUM_CLIENTS + (restarts and name is None)
    assert_converged(model)


def test_clients_with_the_same_name_keep_separate_state_in_one_folder(caplog, tmp_path):
    def run(names):
        folder = str(tmp_path / names)
        clients = [
            CompressedClient(Quadratic(i), name=name, memory=folder)
            for i, name in enumerate(names)
        ]
        # A quantizer would amplify the rounding that depends on the order of replies.
        spec = "topk(fraction=0.05)"
        strategy = Compressed(Counting(), spec, downlink=spec)
        model, _ = train(strategy, proxies_of(clients), 3)
        assert strategy.counts == [(3, 0)] * 3
        return model

    assert distance(run("aac"), run("abc")) < 1e-5
    assert caplog.text.count("another name=") == 1


@pytest.mark.parametrize("num_wrapped", [0, 2])
def test_unwrapped_clients_participate_uncompressed(num_wrapped, caplog):
    proxies = wrapped()[:num_wrapped] + plain()[num_wrapped:]
    strategy = Compressed(Counting())
    model, _ = train(strategy, proxies, 10)
    assert strategy.counts == [(3, 0)] * 10
    assert_converged(model)
    assert caplog.text.count("client = CompressedClient(client)") == 1
    assert "must pass CompressedClient(self)" in caplog.text
    assert strategy.ledger.round(10)["num_replies"] == NUM_CLIENTS


def test_wrapped_clients_work_with_a_plain_server(caplog, monkeypatch):
    monkeypatch.setattr("fl_lowrank.clients.run_log._logged", {})
    model, _ = train(fedavg(), wrapped())
    assert distance(model, train(fedavg(), plain())[0]) < 1e-6
    assert caplog.text.count("Compressed(FedAvg())") == 1


def test_clients_without_evaluate_still_get_small_models():
    class OnlyFit(NumPyClient):
        __init__, fit = Quadratic.__init__, Quadratic.fit

    sizes = []
    for cls in (OnlyFit, Quadratic):
        strategy = Compressed(fedavg())
        train(strategy, wrapped(cls), 3)
        sizes.append(strategy.ledger.bytes_of(direction="down"))
    assert sizes[0] == pytest.approx(sizes[1], rel=0.02)


@pytest.mark.parametrize("cut", [0, 3, 10, -1])
def test_truncated_requests_raise_wire_errors(cut):
    model = to_record(options()["initial_parameters"].tensors, "numpy.ndarray")
    first, *_ = wire.pack_request("a", b"request", wire.pack_model(model))
    assert wire.unpack_request([first]) == (b"request", model)
    with pytest.raises(WireError):
        wire.unpack_request([first[:cut]])


def test_large_arrays_are_sent_without_a_copy():
    parameters = ndarrays_to_parameters([np.ones(3), np.ones(10_000)])
    model = to_record(parameters.tensors, parameters.tensor_type)
    tensors = wire.pack_request("a", b"", wire.pack_model(model))
    assert tensors[1] is parameters.tensors[1]
    assert wire.unpack_request(tensors)[1] == model
    with pytest.raises(WireError, match="expected 1 large arrays, found 0"):
        wire.unpack_request(tensors[:1])
