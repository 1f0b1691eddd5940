"""A reply without examples changes neither a client's residual nor other clients."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import Overriding, app_of, record_of, train

NUM_ROUNDS = 8
START, PLACEHOLDER, *SHIFTS = np.random.default_rng(0).standard_normal(
    (5, 60, 50), np.float32
)


def run(strategy, is_idle, build_placeholder, count=10):
    """Return the last model and the downloaded bytes; client 0 may be idle."""
    rounds = []

    def has_data(client):
        return client > 0 or not is_idle(rounds[-1] + 1)

    def fit(arrays, client):
        w = arrays["w"]
        step = 0.2 * (START + 0.1 * SHIFTS[client] - w)
        return {"w": w + step if has_data(client) else build_placeholder(w)}

    app = app_of(fit, [CompressionMod()], lambda client: count * has_data(client))
    grid = LoopbackGrid(app, len(SHIFTS))
    result = train(
        strategy,
        grid=grid,
        num_rounds=NUM_ROUNDS,
        arrays=record_of(w=START),
        evaluate_fn=lambda round_, _: rounds.append(round_),
    )
    return result.arrays["w"].numpy(), grid.bytes_down


def compute_error(model):
    return np.linalg.norm(model - START - 0.1 * np.mean(SHIFTS, 0))


@pytest.mark.parametrize("inner", [FedAvg, Overriding])
@pytest.mark.parametrize("idle", [[6], [1], range(1, 7), range(1, 9)], ids=str)
def test_what_an_idle_client_returns_has_no_effect(inner, idle):
    (found, size), (expected, expected_size) = (
        run(Compressed(inner(fraction_evaluate=0.0), seed=0), idle.__contains__, build)
        for build in (lambda _: PLACEHOLDER, lambda received: received)
    )
    assert compute_error(found) == pytest.approx(compute_error(expected), rel=0.02)
    assert size == pytest.approx(expected_size, rel=0.05)


class Unweighted(FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays = [reply.content["arrays"]["w"].numpy() for reply in replies]
        return record_of(w=np.mean(arrays, 0)), None


def test_clients_that_never_report_examples_keep_their_residuals():
    def measure(feedback, count):
        inner = Unweighted(fraction_evaluate=0.0)
        strategy = Compressed(inner, "topk(fraction=0.1)", feedback, seed=0)
        return compute_error(run(strategy, lambda _: False, None, count)[0])

    found = measure("ef", 0)
    assert found == pytest.approx(measure("ef", 10), rel=0.02)
    assert found < 0.9 * measure("plain", 0)
