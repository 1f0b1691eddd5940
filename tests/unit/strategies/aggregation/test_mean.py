"""The new model is the weighted mean of the replies, however each array is sent."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg, FedAvgM

from fl_lowrank.strategies import Compressed
from tests.support.small_runs import Arrays, Overriding, app_of, record_of, train

EXAMPLES = (1, 3, 6)
#: Weights of both signs, to which no guarantee applies.
WEIGHTS = np.resize(np.float32([1, -1]), 40) * np.linspace(2, 3, 40, dtype=np.float32)
WITH_RESIDUALS = {"sum": (FedAvg, {}), "individual updates": (Overriding, {})}
PATHS = WITH_RESIDUALS | {
    "aggregated state": (FedAvg, {"feedback": "ef21"}),
    "state per client": (FedAvg, {"feedback": "ef21", "memory": "per-node"}),
}


def aggregate(
    path, step, initial, num_rounds=1, n=EXAMPLES.__getitem__, **settings
) -> Arrays:
    """Return the final model; by default, each update is cut to its largest entry."""
    inner, own = PATHS[path]
    settings = {"uplink": "*: topk(k=1)", "downlink": None} | own | settings
    strategy = Compressed(inner(fraction_evaluate=0.0), **settings)
    result = train(
        strategy,
        app_of(step, n=n),
        num_rounds=num_rounds,
        num_nodes=len(EXAMPLES),
        arrays=record_of(**initial),
    )
    return {name: array.numpy() for name, array in result.arrays.items()}


def add_update(x: np.ndarray, place: int, size: float) -> np.ndarray:
    """Change one entry by ``size``, and the others by so little that top-k drops it."""
    return x + np.where(np.arange(len(x)) == place, size, 0.001).astype(x.dtype)


@pytest.mark.parametrize("path", PATHS)
def test_compressed_exact_and_unchanged_arrays_are_averaged_by_examples(path):
    exact = np.float32([[1, -2], [4, 8], [-3, 5]])
    rare = np.float32([[20, -40], [10, 10], [10, 10]])  # only one client changes it

    def step(arrays, client):
        w = add_update(arrays["w"], client, 1.0 + client)
        return arrays | {"w": w, "exact": exact[client], "rare": rare[client]}

    initial = {"w": WEIGHTS, "frozen": -WEIGHTS, "exact": 2 * rare[1], "rare": rare[1]}
    found = aggregate(path, step, initial, exact=["exact", "rare"])
    expected = WEIGHTS.copy()
    expected[:3] += [0.1 * 1, 0.3 * 2, 0.6 * 3]
    np.testing.assert_allclose(found["w"], expected, rtol=1e-6)
    np.testing.assert_allclose(found["frozen"], -WEIGHTS, rtol=1e-6)
    np.testing.assert_allclose(found["exact"], np.average(exact, 0, EXAMPLES), 1e-6)
    np.testing.assert_allclose(found["rare"], [11, 5], rtol=1e-6)


@pytest.mark.parametrize("path", WITH_RESIDUALS)
def test_corrected_entries_are_averaged_by_examples(path):
    """Top-k drops the growth of some tiny variances, so the clients correct them."""
    variances = np.outer([0.1, 0.2, 0.4], np.linspace(1, 2, 6))

    def step(arrays, client):
        w = add_update(arrays["w"], 0, 2.0 + client)
        w[-6:] = variances[client]
        return {"w": w}

    initial = np.concatenate([WEIGHTS, np.full(6, 0.001, np.float32)])
    expected = np.concatenate([WEIGHTS, np.average(variances, 0, EXAMPLES)])
    expected[0] += 0.1 * 2 + 0.3 * 3 + 0.6 * 4
    found = aggregate(path, step, {"w": initial})
    np.testing.assert_allclose(found["w"], expected, rtol=1e-6)


@pytest.mark.parametrize("path", WITH_RESIDUALS)
def test_a_residual_does_not_lengthen_a_clipped_update(path):
    """Each update has norm 1. With its residual, the second entry would be over 1."""
    updates = np.zeros((3, len(WEIGHTS)), np.float32)
    updates[:, :2] = [[4 / 5, 3 / 5], [21 / 29, 20 / 29], [45 / 53, 28 / 53]]

    def step(arrays, client):
        return {"w": arrays["w"] + updates[client]}

    expected = WEIGHTS.copy()
    expected[0] += np.average(updates[:, 0], weights=EXAMPLES)  # in round 1
    expected[1] += 1.0  # in round 2
    found = aggregate(path, step, {"w": WEIGHTS}, num_rounds=2, clipped=True)
    assert found["w"][1] <= expected[1]
    np.testing.assert_allclose(found["w"], expected, atol=2e-3)  # factors have 3 digits


@pytest.mark.parametrize("path", PATHS)
def test_only_an_aggregated_state_keeps_the_first_weights(path):
    later = (2, 9, 4)
    counts = [iter(pair) for pair in zip(EXAMPLES, later, strict=True)]
    sizes = [iter([1.0, 2.0]) for _ in EXAMPLES]

    def step(arrays, client):
        return {"w": add_update(arrays["w"], 2 * client, next(sizes[client]))}

    second = np.array(EXAMPLES if path == "aggregated state" else later)
    expected = WEIGHTS.copy()
    expected[[0, 2, 4]] += np.array([0.1, 0.3, 0.6]) + 2.0 * second / second.sum()
    found = aggregate(path, step, {"w": WEIGHTS}, 2, lambda i: next(counts[i]))
    np.testing.assert_allclose(found["w"], expected, rtol=1e-6)


def clamp(x: np.ndarray, client: int) -> np.ndarray:
    return x.clip(-2.4 - 0.2 * client, 2.4 + 0.2 * client)


def prune(x: np.ndarray, client: int) -> np.ndarray:
    return np.where(np.arange(len(x)) % (3 + client) == 0, np.float32(0), x)


def replace_with_mask(x: np.ndarray, client: int) -> np.ndarray:
    """Make one client return zeros and ones, which it sends exactly."""
    return (x > 0).astype(x.dtype) if client == 1 else x


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("change", [clamp, prune, replace_with_mask])
def test_each_client_may_constrain_an_array_differently(path, change):
    def step(arrays, client):
        return {"w": change(add_update(arrays["w"], client, 0.1), client)}

    replies = [step({"w": WEIGHTS}, client)["w"] for client in range(3)]
    found = aggregate(path, step, {"w": WEIGHTS}, uplink="*: uniform(bits=12)")
    np.testing.assert_allclose(found["w"], np.average(replies, 0, EXAMPLES), atol=2e-3)


def test_running_statistics_bypass_the_server_optimizer():
    def step(arrays, client):
        return {name: x + (1 + client) for name, x in arrays.items()}

    inner = FedAvgM(fraction_evaluate=0.0, server_learning_rate=0.5)
    result = train(
        Compressed(inner, "f16()"),
        app_of(step, n=EXAMPLES.__getitem__),
        num_rounds=1,
        num_nodes=3,
        arrays=record_of(**{"w": WEIGHTS, "bn.running_mean": -WEIGHTS}),
    )
    w, statistic = result.arrays.to_numpy_ndarrays()
    np.testing.assert_allclose(w, WEIGHTS + 0.5 * 2.5, atol=1e-5)
    np.testing.assert_allclose(statistic, -WEIGHTS + 2.5, atol=1e-5)
