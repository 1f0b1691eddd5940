"""Models without names: BatchNorm statistics, dtypes, indices and odd arrays."""

import numpy as np
import pytest
import torch
from flwr.client import NumPyClient
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.strategy import FedAdam, FedAvg
from torch import nn

from fl_lowrank.errors import SettingError
from fl_lowrank.legacy.arrays import name_statistics
from fl_lowrank.strategies import Compressed
from tests.support.legacy_runs import (
    LARGE_SHAPES,
    LargeQuadratic,
    Quadratic,
    fedavg,
    initial_model,
    large_parameters,
    options,
    plain,
    train,
    wrapped,
)

COARSE = "topk(fraction=0.05)"


def network():
    torch.manual_seed(0)
    return nn.Sequential(
        *(nn.Linear(40, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.LayerNorm(128)),
        *(nn.Linear(128, 16, bias=False), nn.BatchNorm1d(16, affine=False)),
        *(nn.LayerNorm(16), nn.Linear(16, 2)),
    )


def arrays_of(module):
    return [x.numpy().copy() for x in module.state_dict().values()]


def suffixes(names):
    kinds = "running_mean", "running_var", "num_batches_tracked"
    return [next((kind for kind in kinds if name.endswith(kind)), "") for name in names]


@pytest.mark.parametrize("is_trained", [False, True])
def test_batchnorm_statistics_of_pytorch_are_detected(is_trained):
    module = network()
    if is_trained:
        module(torch.randn(8, 40))
    assert suffixes(name_statistics(arrays_of(module))) == suffixes(module.state_dict())


def test_batchnorm_statistics_in_keras_order_are_detected():
    layer = [np.ones(8), np.zeros(8), np.zeros(8), np.ones(8)]
    arrays = [np.zeros((3, 8)), np.zeros(8), *layer, *layer, np.zeros((8, 2))]
    found = ["", "", "running_mean", "running_var"]
    assert suffixes(name_statistics(arrays)) == ["", "", *found, *found, ""]


class Torch(NumPyClient):
    def __init__(self, index):
        self.module, generator = network(), torch.Generator().manual_seed(index)
        self.x = torch.randn(32, 40, generator=generator) * (index + 1)

    def fit(self, parameters, config):
        pairs = zip(self.module.state_dict(), parameters, strict=True)
        self.module.load_state_dict({name: torch.tensor(x) for name, x in pairs})
        optimizer = torch.optim.SGD(self.module.parameters(), lr=0.05)
        optimizer.zero_grad()
        labels = (self.x[:, 0] > 0).long()
        nn.functional.cross_entropy(self.module(self.x), labels).backward()
        optimizer.step()
        return arrays_of(self.module), 32, {}


@pytest.mark.parametrize("inplace", [False, True])
def test_statistics_and_counters_arrive_losslessly(inplace):
    def run(wrap, proxies, num_rounds):
        initial = ndarrays_to_parameters(arrays_of(network()))
        inner = fedavg(initial_parameters=initial, inplace=inplace, fraction_evaluate=0)
        return train(wrap(inner), proxies(Torch), num_rounds)[0]

    def compress(inner):
        return Compressed(inner, COARSE, downlink=None)

    expected, model = run(lambda s: s, plain, 1), run(compress, wrapped, 1)
    for i, kind in enumerate(suffixes(network().state_dict())):
        if kind:
            np.testing.assert_allclose(model[i], expected[i], rtol=1e-5, atol=1e-7)
    assert not np.allclose(model[0], expected[0], atol=1e-6)
    expected, model = run(lambda s: s, plain, 3), run(Compressed, wrapped, 3)
    assert (model[6].shape, model[6].dtype) == (expected[6].shape, expected[6].dtype)
    assert model[6] == expected[6]


def test_a_strategy_that_returns_float64_costs_no_more_bytes():
    received = set()

    class Noting(Quadratic):
        def fit(self, parameters, config):
            received.update(str(x.dtype) for x in parameters)
            return super().fit(parameters, config)

    model, _ = train(Compressed(FedAdam(**options())), wrapped(Noting), 3)
    assert model[0].dtype == np.float64
    assert received == {"float32"}


@pytest.mark.parametrize("exact", [0, -3, [0], range(1), "0", np.array([0])])
def test_exact_accepts_indices(exact):
    expected, _ = train(fedavg(), plain(), 1)
    strategy = Compressed(fedavg(), COARSE, exact=exact, downlink=None)
    model, _ = train(strategy, wrapped(), 1)
    np.testing.assert_allclose(model[0], expected[0], atol=1e-5)
    assert not np.allclose(model[2], expected[2], atol=1e-3)


def measure_variate_error(uplink=COARSE, first_round=1, changes=None, **settings):
    """Return the largest error of a control variate or its delta, in either direction.

    The server appends the variate from ``first_round`` on, and adds the clients' delta.
    """
    variate, *deltas = np.random.default_rng(0).normal(size=(5, 40, 40)).astype("f")
    errors = []

    class Appending(FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            if server_round >= first_round:
                arrays = [*parameters_to_ndarrays(parameters), variate]
                parameters = ndarrays_to_parameters(arrays)
            return super().configure_fit(server_round, parameters, client_manager)

        def aggregate_fit(self, server_round, results, failures):
            assert not failures
            mean, _ = super().aggregate_fit(server_round, results, failures)
            arrays, expected = parameters_to_ndarrays(mean), deltas.pop()
            for delta in arrays[3:]:
                errors.append(np.abs(delta - expected).max())
                variate[:] += delta
            return ndarrays_to_parameters(arrays[:3]), {}

    class Returning(Quadratic):
        def fit(self, parameters, config):
            trained, count, _ = super().fit(parameters[:3], config)
            for received in parameters[3:]:
                errors.append(np.abs(received - variate).max())
                trained.append(deltas[-1])
            return trained, count, {}

    strategy = Compressed(Appending(**options(**changes or {})), uplink, **settings)
    train(strategy, wrapped(Returning), 4)
    assert len(errors) == 4 * (5 - first_round)
    return max(errors)


@pytest.mark.parametrize("first_round", [1, 3])
@pytest.mark.parametrize(
    "changes", [pytest.param({}, id="default"), {"initial_parameters": None}]
)
def test_appended_control_variates_are_lossless(first_round, changes):
    assert measure_variate_error(COARSE, first_round, changes) < 1e-5


def test_a_rule_compresses_an_appended_array_unless_exact_lists_it():
    rules = f"3: {COARSE}; *: {COARSE}"
    assert measure_variate_error(rules) > 0.1
    assert measure_variate_error(rules, exact=[3]) < 1e-5


def test_hundreds_of_appended_arrays_fit_into_a_request():
    variates = list(np.random.default_rng(0).normal(size=(300, 2, 3)).astype("f"))

    class Appending(FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            extended = ndarrays_to_parameters([*initial_model(), *variates])
            return super().configure_fit(server_round, extended, client_manager)

    class Returning(Quadratic):
        def fit(self, parameters, config):
            return [*super().fit(parameters[:3], config)[0], *variates[::-1]], 1, {}

    inner = Appending(**options(1, fraction_evaluate=0.0))
    model, _ = train(Compressed(inner, COARSE), wrapped(Returning, 1), 1)
    np.testing.assert_array_equal(model[3:], variates[::-1])


def test_personal_accepts_indices():
    model, _ = train(Compressed(fedavg(), personal=[-1]), wrapped(), 2)
    np.testing.assert_allclose(model[2], initial_model()[2], atol=1e-6)
    assert not np.allclose(model[0], initial_model()[0], atol=0.1)


def test_an_index_out_of_range_is_reported():
    with pytest.raises(SettingError, match="indices of the model's 3 arrays, found 3"):
        train(Compressed(fedavg(), exact=[3]), wrapped(), 1)


class First(FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        assert not failures
        return results[0][1].parameters, {}


ODD_MODELS = {
    "scalars": [np.float32(2.0), np.array(3), np.array(True), np.zeros((0, 4))],
    "dtypes": [np.ones((3, 3), t) for t in ("f2", "f8", "c8", "u1")],
    "column order": [np.asfortranarray(np.arange(12.0).reshape(3, 4))],
    "strings": [np.array(["a", "bc"]), np.ones(3)],
    "empty": [],
}


@pytest.mark.parametrize("returned", ODD_MODELS)
@pytest.mark.parametrize("sent", ["scalars", "strings", "empty", None])
def test_any_list_of_arrays_passes_in_both_directions(sent, returned):
    initial, reply = ODD_MODELS[sent or returned], ODD_MODELS[returned]

    def assert_same(found, expected):
        assert len(found) == len(expected)
        for x, y in zip(found, expected, strict=True):
            np.testing.assert_array_equal(x, y)

    class Replying(NumPyClient):
        def __init__(self, index):
            self.expected = initial

        def fit(self, parameters, config):
            assert_same(parameters, self.expected)
            self.expected = reply
            return reply, 1, {}

    parameters = ndarrays_to_parameters(initial)
    inner = First(**options(1, initial_parameters=parameters, fraction_evaluate=0.0))
    model, _ = train(Compressed(inner, "identity()"), wrapped(Replying, 1), 2)
    assert_same(model, reply)


@pytest.mark.parametrize("exact", [[], [0, 1]], ids=["default", "exact"])
def test_an_array_that_resembles_a_float16_array_is_not_rounded(exact):
    rng = np.random.default_rng(0)
    close, other, last = rng.normal(size=(3, 6, 4)).astype("f4")

    class Replying(NumPyClient):
        def __init__(self, index):
            pass

        def fit(self, parameters, config):
            return [other.astype("f2"), close], 1, {}

    parameters = ndarrays_to_parameters([close.astype("f2"), last])
    inner = First(**options(1, initial_parameters=parameters, fraction_evaluate=0.0))
    model, _ = train(Compressed(inner, exact=exact), wrapped(Replying, 1), 1)
    assert [x.dtype for x in model] == [np.float16, np.float32]
    np.testing.assert_allclose(model[1], close, atol=1e-6)


def test_a_model_may_shrink_after_the_first_round():
    """As when the server starts with a full model, and clients keep their heads."""

    class Body(LargeQuadratic):
        def fit(self, parameters, config):
            return super().fit([*parameters[:2], self.target[2]], config)[0][:2], 1, {}

    options = {"fraction_evaluate": 0.0, "initial_parameters": large_parameters()}
    strategy = Compressed(fedavg(**options))
    model, _ = train(strategy, wrapped(Body), 8)
    expected, _ = train(fedavg(**options), plain(Body), 8)
    assert np.std(model[0] - expected[0]) < 0.1 * np.std(
        expected[0] - initial_model(LARGE_SHAPES)[0]
    )
    last = strategy.ledger.round(8)
    assert last["bytes_down"] < last["bytes_down_dense"] / 8
