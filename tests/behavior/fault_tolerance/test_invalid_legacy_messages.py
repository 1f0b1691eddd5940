"""A bad result or request fails only its own call, as in the Message API."""

import copy
import dataclasses
import random
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ArrayRecord, RecordDict
from flwr.client import NumPyClient
from flwr.common import (
    Code,
    GetParametersIns,
    Parameters,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from flwr.server import Server
from flwr.server.strategy import FedAvg
from flwr.server.strategy.aggregate import aggregate_inplace
from flwr.server.workflow import DefaultWorkflow

from fl_lowrank.clients import CompressedClient
from fl_lowrank.legacy import wire
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import RandomFaults
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.support import legacy_programs as programs
from tests.support import small_runs as message_api
from tests.support.invalid_replies import ATTACKS, put
from tests.support.legacy_entry_points import run_server_app
from tests.support.legacy_runs import (
    Counting,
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

LOSSLESS = "identity()"
#: A legacy result has a single list of tensors, and an integer number of examples.
OF_RECORDS = {"many arrays", "an empty record more", "a record of another name"}
OF_METRICS = {"1e300 examples", "NaN examples"}


def on_fit(change):
    return lambda name, message: name == "fit" and change(message)


def npy(shape, data=b""):
    text = f"{{'descr': '<f4', 'fortran_order': False, 'shape': {shape}}}\n".encode()
    return b"\x93NUMPY\1\0" + len(text).to_bytes(2, "little") + text + data


class Walking(NumPyClient):
    """The client of the Message API's tests."""

    def __init__(self, index):
        self.index = index

    def fit(self, parameters, config):
        trained = message_api.local_steps(parameters[0], self.index).astype("f")
        return [trained], message_api.num_examples(self.index), {}


@pytest.mark.parametrize("name", sorted(ATTACKS.keys() - OF_RECORDS - OF_METRICS))
def test_the_bad_replies_of_the_message_api_are_discarded(name, caplog):
    def change(res):
        content = RecordDict({"arrays": ArrayRecord()})
        reply = SimpleNamespace(content=content)
        put(reply, res.parameters.tensors[0])
        ATTACKS[name][0](reply)
        array = content.get("arrays", {}).get(REQUEST_KEY)
        res.parameters.tensors[:] = [array.data] if array else []
        res.parameters.tensor_type = array.stype if array else "numpy.ndarray"

    proxies = wrapped(Walking, 4)
    proxies[1].on_result = on_fit(change)
    initial = ndarrays_to_parameters([np.zeros(message_api.DIM, "f")])
    inner = Counting(num_clients=4, initial_parameters=initial, fraction_evaluate=0.0)
    strategy = Compressed(inner, LOSSLESS, max_norm=1000.0)
    (model,), _ = train(strategy, proxies, 2)
    expected = message_api.fedavg_by_hand(2, [0, 2, 3])
    np.testing.assert_allclose(model, expected, rtol=1e-4)
    assert caplog.text.count("rejected the reply of partition-1") == 2
    assert [row["dropped"] for row in strategy.ledger.rounds()] == [1, 1]


def replace_tensor(change):
    def apply(message):
        tensors = message.parameters.tensors
        tensors[1] = change(tensors[1])

    return apply


def replace_model(change):
    def apply(res):
        res.parameters = ndarrays_to_parameters(change(initial_model()))

    return apply


DAMAGE = {
    "truncated": replace_tensor(lambda data: data[:-1]),
    "emptied": replace_tensor(lambda data: b""),
    "no magic": replace_tensor(lambda data: b"?" + data[1:]),
    "other version": replace_tensor(lambda data: data[:6] + b"\x09" + data[7:]),
    "huge shape": replace_tensor(lambda data: npy((10**12,), bytes(256))),
    "negative shape": replace_tensor(lambda data: npy((-1,), bytes(256))),
    "deep header": replace_tensor(lambda data: npy(f"({'-' * 9000}1,)")),
    "wrong shape": replace_tensor(lambda data: npy((63,), bytes(252))),
    "one tensor less": lambda message: message.parameters.tensors.pop(),
    "one tensor more": lambda message: message.parameters.tensors.append(npy((0,))),
    "no tensors": lambda message: message.parameters.tensors.clear(),
    "other type": lambda message: setattr(message.parameters, "tensor_type", "other"),
}
BAD_RESULTS = DAMAGE | {
    "NaN": replace_model(lambda model: [x * np.nan for x in model]),
    "negative examples": lambda res: setattr(res, "num_examples", -30),
}


def assert_discarded(proxies):
    strategy = Compressed(Counting(fraction_evaluate=0.0), LOSSLESS)
    model, _ = train(strategy, proxies, 1)
    assert distance(model, train(fedavg(num_clients=2), plain()[1:], 1)[0]) < 1e-5
    return strategy


@pytest.mark.parametrize("name", BAD_RESULTS)
def test_a_bad_result_of_an_unwrapped_client_is_discarded(name):
    proxies = plain()[:1] + wrapped()[1:]
    proxies[0].on_result = on_fit(BAD_RESULTS[name])
    assert assert_discarded(proxies).counts == [(2, 1)]


def test_an_uncompressed_result_of_a_wrapped_client_is_discarded():
    proxies = wrapped()
    proxies[0].on_result = on_fit(replace_model(lambda m: [x * 1e9 for x in m]))
    assert assert_discarded(proxies).counts == [(2, 1)]


class WrongShape(Quadratic):
    """Client 0 returns a shorter vector."""

    def fit(self, parameters, config):
        model, *others = super().fit(parameters, config)
        return [model[0], model[1][: 63 + bool(self.index)], model[2]], *others


def test_a_wrong_shape_of_a_wrapped_client_is_discarded():
    method = FedAvg.aggregate_fit
    assert assert_discarded(wrapped(WrongShape)).ledger.dropped == {1: 1}
    assert FedAvg.aggregate_fit is method


def pad(results):
    for _, res in results:
        first, vector, last = parameters_to_ndarrays(res.parameters)
        res.parameters = ndarrays_to_parameters([first, np.resize(vector, 64), last])
    return results


class PaddingServer(Server):
    def fit_round(self, server_round, timeout):
        about = server_round, self.parameters, self._client_manager
        pairs = self.strategy.configure_fit(*about)
        results = pad([(p, p.fit(ins, timeout, server_round)) for p, ins in pairs])
        return ndarrays_to_parameters(aggregate_inplace(results)), {}, (results, [])


class PaddingStrategy(FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        return super().aggregate_fit(server_round, pad(results), failures)


@pytest.mark.parametrize(
    ("cls", "server"), [(FedAvg, PaddingServer), (PaddingStrategy, Server)]
)
def test_code_of_the_app_receives_results_of_any_shape(cls, server):
    strategy = Compressed(cls(**options()), LOSSLESS)
    model, _ = train(strategy, wrapped(WrongShape), 2, server)
    expected, _ = train(cls(**options()), plain(WrongShape), 2, server)
    assert distance(model, expected) < 1e-5


ZEROS = ndarrays_to_parameters([np.zeros_like(x) for x in initial_model()]).tensors
EDITS = {
    "assign": lambda p: setattr(p, "tensors", list(ZEROS)) or p,
    "replace": lambda p: dataclasses.replace(p, tensors=list(ZEROS)),
    "same type": lambda p: type(p)(list(ZEROS), "numpy.ndarray"),
    "compare": lambda p: p == copy.deepcopy(p) and Parameters(ZEROS, p.tensor_type),
}


@pytest.mark.parametrize("name", EDITS)
def test_a_server_may_edit_a_result_before_the_others_have_arrived(name):
    class Editing(Server):
        def fit_round(self, server_round, timeout):
            about, results = (server_round, self.parameters, self._client_manager), []
            for proxy, ins in self.strategy.configure_fit(*about):
                res = proxy.fit(ins, timeout, server_round)
                res.parameters = EDITS[name](res.parameters)
                assert type(res.parameters) is Parameters
                results.append((proxy, res))
            aggregated = self.strategy.aggregate_fit(server_round, results, [])
            return *aggregated, (results, [])

    model, _ = train(Compressed(fedavg()), wrapped(), 1, Editing)
    assert not any(x.any() for x in model)


def test_a_custom_aggregation_receives_any_shapes():
    class Own(FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            models = (parameters_to_ndarrays(res.parameters) for _, res in results)
            self.sizes = sorted(model[1].size for model in models)
            return None, {}

    for linear, sizes in (None, [63, 64, 64]), (True, [64, 64]):
        strategy = Compressed(Own(**options()), LOSSLESS, linear=linear)
        train(strategy, wrapped(WrongShape), 1)
        assert strategy.sizes == sizes


def test_a_bad_evaluation_or_initial_model_is_a_failure():
    def change(name, res):
        if name == "evaluate":
            res.num_examples = -20
        elif name == "get_parameters":
            DAMAGE["huge shape"](res)

    proxies, strategy = wrapped(), Compressed(fedavg(), LOSSLESS)
    proxies[0].on_result = change
    _, history = train(strategy, proxies, 1)
    assert 0.0 < history.losses_distributed[0][1] < 2.0
    res = proxies[0].get_parameters(GetParametersIns({}), None, 1)
    assert (res.status.code != Code.OK, res.parameters.tensors) == (True, [])


def flip_bit(ins):
    first = bytearray(ins.parameters.tensors[0])
    first[40] ^= 1
    ins.parameters.tensors[0] = bytes(first)


BAD_REQUESTS = DAMAGE | {
    "flipped bit": flip_bit,
    "newer type": lambda i: setattr(
        i.parameters, "tensor_type", "fl-lowrank-request/2"
    ),
}


@pytest.mark.parametrize("task", ["fit", "evaluate"])
@pytest.mark.parametrize("name", BAD_REQUESTS)
def test_a_client_answers_a_bad_request_with_a_failure(name, task):
    class Echo(NumPyClient):
        def fit(self, parameters, config):
            return parameters, 1, {}

        def evaluate(self, parameters, config):
            return 0.0, 1, {}

    (proxy,), statuses = proxies_of([CompressedClient(Echo())]), {}
    proxy.on_instruction = lambda called, i: called == task and BAD_REQUESTS[name](i)
    proxy.on_result = lambda called, res: statuses.update({called: res.status})
    initial = ndarrays_to_parameters([np.arange(20_000, dtype="f")])
    inner = fedavg(num_clients=1, initial_parameters=initial)
    train(Compressed(inner, LOSSLESS), [proxy], 1)
    assert statuses[task].code != Code.OK
    assert statuses[task].message.startswith(wire.REJECTED)


@pytest.mark.parametrize("workflow", [None, DefaultWorkflow()], ids=["fn", "workflow"])
def test_training_survives_the_faults_of_the_message_api(workflow, monkeypatch):
    # Which client suffers a fault depends on the order of the calls, so fix that order.
    one_worker = property(lambda _: 1, lambda *_: None)
    monkeypatch.setattr(Server, "max_workers", one_worker, raising=False)
    random.seed(0)
    rates = ("lose_request", "lose_reply", "duplicate_reply", "delay", "lose_memory")
    rates += "crash_before_save", "crash_after_reply", "damage_request", "damage_reply"
    faults = RandomFaults(0, begin=4, **dict.fromkeys(rates, 0.03))
    inner = Counting(fraction_evaluate=0.0)
    strategy = Compressed(inner, "topk(fraction=0.3)", downlink="topk(fraction=0.5)")
    model = run_server_app(strategy, programs.modded_app, 14, workflow, faults=faults)
    expected, _ = train(fedavg(fraction_evaluate=0.0), plain(), 14)
    assert min(inner.counts)[0] < 3
    assert distance(model, expected) < 0.5 * distance(initial_model(), expected)


def test_parameters_of_a_custom_type_pass_unchanged():
    own = Parameters([b"\x93NUMPY, but not really", b""], "ciphertext")

    class First(FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            self.seen = [res.parameters for _, res in results]
            return None, {}

    proxies, strategy = wrapped(), Compressed(First(**options()), LOSSLESS)
    for proxy in proxies:
        proxy.on_result = on_fit(lambda res: setattr(res, "parameters", own))
    train(strategy, proxies, 1)
    assert strategy.seen == [own] * 3
