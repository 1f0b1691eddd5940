"""Convergence of apps that recompute their arrays from a compressed global model."""

from collections.abc import Callable

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg, Strategy

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import Arrays, Overriding, app_of, record_of, train

NUM_CLIENTS, SIZE, RANK = 6, 600, 10
#: A downlink with an error target: 2% of the model's bytes, or more.
DOWNLINK_50X = "waterfill(ratio=0.02, nmse=exponential(0.05, 0.9, rounds=20))"


def normal(*seed: int, size: tuple[int, ...]) -> np.ndarray:
    return np.random.default_rng(seed).normal(size=size)


def run(
    strategy: Strategy,
    step: Callable[[Arrays, int], Arrays],
    start: np.ndarray,
    metric: Callable[[np.ndarray], float],
    num_rounds: int,
) -> list[float]:
    """Train one array, and return a metric of it after each round."""
    values = list[float]()

    def record(_: int, arrays: ArrayRecord) -> None:
        values.append(metric(arrays["v"].numpy()))

    train(
        strategy,
        grid=LoopbackGrid(app_of(step), NUM_CLIENTS),
        arrays=record_of(v=start.astype(np.float32)),
        num_rounds=num_rounds,
        evaluate_fn=record,
    )
    return values


@pytest.mark.parametrize(("inner", "fraction"), [(FedAvg, 1.0), (Overriding, 0.34)])
def test_power_iteration_retains_the_explained_variance(
    inner: type[FedAvg], fraction: float
) -> None:
    """Downlink errors must not accumulate from round to round."""
    basis = np.linalg.qr(normal(0, size=(SIZE, RANK)))[0]
    covariances = []
    for client in range(NUM_CLIENTS):
        samples = (
            normal(1, client, size=(200, RANK)) * np.linspace(6, 3, RANK) @ basis.T
        )
        samples += 0.3 * normal(2, client, size=samples.shape)
        covariances.append(samples.T @ samples)
    covariance = np.mean(covariances, 0)
    max_variance = np.linalg.eigvalsh(covariance)[-RANK:].sum()

    def step(arrays: Arrays, partition: int) -> Arrays:
        q, r = np.linalg.qr(covariances[partition] @ arrays["v"])
        return {"v": (q * np.sign(np.diag(r))).astype(np.float32)}

    def variance(v: np.ndarray) -> float:
        q = np.linalg.qr(v)[0]
        return float(np.trace(q.T @ covariance @ q) / max_variance)

    start = np.linalg.qr(normal(3, size=(SIZE, RANK)))[0]
    plain, compressed = (
        run(wrap(inner(fraction, 0.0)), step, start, variance, 16)
        for wrap in (
            lambda s: s,
            lambda s: Compressed(s, "identity()", downlink=True, seed=0),
        )
    )
    assert np.mean(np.subtract(compressed, plain)[3:]) > -0.01
    assert min(np.subtract(compressed, plain)[3:]) > -0.02


def test_weights_of_very_different_scales_converge() -> None:
    """Clients move 70% of the way to their optimum; most weights are never sent."""
    size = 2000
    sizes = 10 ** np.random.default_rng(4).uniform(-2.5, 2.5, size)
    common = normal(0, size=(size,))
    goals = [common + 0.5 * normal(1, i, size=(size,)) for i in range(NUM_CLIENTS)]
    optimum = np.mean(goals, 0)

    def step(arrays: Arrays, partition: int) -> Arrays:
        w = arrays["v"] * sizes
        new = (w + 0.7 * (goals[partition] - w)) / sizes
        return {"v": new.astype(np.float32)}

    def error(v: np.ndarray) -> float:
        return float(np.sum((v * sizes - optimum) ** 2) / np.sum(optimum**2))

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), downlink=True, seed=0)
    errors = run(strategy, step, np.zeros(size), error, 25)
    assert max(errors[3:]) < 0.05


@pytest.mark.parametrize("downlink", [DOWNLINK_50X, True])
def test_alternating_least_squares_converges(downlink: object) -> None:
    """Clients solve for the user factors, and then for the item factors.

    In the first rounds, the model still contains the latest downlink error. The factors
    keep drifting in scale, so the default step, which follows them, shrinks slowly.
    """
    users, items, rank = 40, 800, 8
    true_ratings = normal(0, size=(NUM_CLIENTS * users, rank)) @ normal(
        1, size=(rank, items)
    )
    ratings = np.split(
        true_ratings + 0.3 * normal(2, size=true_ratings.shape), NUM_CLIENTS
    )

    def solved(factors: np.ndarray, known: np.ndarray) -> np.ndarray:
        return np.linalg.solve(factors.T @ factors + np.eye(rank), factors.T @ known)

    def step(arrays: Arrays, partition: int) -> Arrays:
        known = ratings[partition]
        user_factors = solved(arrays["v"], known.T).T
        return {"v": solved(user_factors, known).T.astype(np.float32)}

    def error(v: np.ndarray) -> float:
        found = solved(v, true_ratings.T).T @ v.T
        return float(
            np.linalg.norm(found - true_ratings) / np.linalg.norm(true_ratings)
        )

    start = 0.5 * normal(3, size=(items, rank))
    plain, found = (
        run(wrap(FedAvg(fraction_evaluate=0.0)), step, start, error, 25)
        for wrap in (
            lambda s: s,
            lambda s: Compressed(s, "identity()", downlink=downlink, seed=0),
        )
    )
    assert max(np.subtract(found, plain)) < 0.15
    # Recomputed arrays arrive with the downlink's rounding error.
    assert np.median(np.subtract(found, plain)[-9:]) < 0.02
