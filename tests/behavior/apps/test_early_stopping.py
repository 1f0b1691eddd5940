"""A site that repeats its best weights does not end compression for the others."""

from collections import Counter

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from tests.support.random_arrays import noise
from tests.support.small_runs import app_of, record_of, train

SHAPE = 100, 80


def list_reasons(last_improvement, **settings):
    """Return the ledger's reasons if one of three sites stops improving."""
    rounds, best = Counter(), {}

    def step(arrays, site):
        rounds[site] += 1
        if site > 0 or rounds[site] <= last_improvement:
            change = noise(10 * rounds[site] + site, SHAPE, 0.01)
            best[site] = {"w": arrays["w"] + change}
        return best[site]

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, **settings)
    arrays = record_of(w=noise(0, SHAPE))
    train(strategy, app_of(step), num_nodes=3, arrays=arrays, num_rounds=8)
    return {row["reason"] for row in strategy.ledger.arrays()}, strategy.ledger.round(8)


@pytest.mark.parametrize("last_improvement", [2, 4])
def test_a_site_that_has_stopped_leaves_both_directions_compressed(last_improvement):
    reasons, last = list_reasons(last_improvement)
    assert "recomputed" not in reasons
    assert last["bytes_up"] < last["bytes_up_dense"] / 4
    assert last["bytes_down"] < last["bytes_down_dense"] / 4


def test_replies_that_have_always_been_equal_count_as_recomputed():
    reasons, last = list_reasons(last_improvement=1)
    assert "recomputed" in reasons
    assert last["bytes_up"] > np.prod(SHAPE) * 3  # that site's reply is lossless


def test_a_rule_keeps_the_downlink_compressed_beside_such_a_site():
    _, last = list_reasons(last_improvement=1, downlink="w: auto; *: auto")
    assert last["bytes_down"] < last["bytes_down_dense"] / 4
