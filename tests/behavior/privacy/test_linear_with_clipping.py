"""``linear=True`` does not weaken the noise of Flower's client-side clipping."""

import numpy as np
import pytest
from flwr.clientapp.mod import adaptiveclipping_mod, fixedclipping_mod
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
    FedAvg,
    FedMedian,
)

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.holders import hold
from tests.support.small_runs import app_of, logged, record_of, seeded_noise, train

NUM_NODES = 4
NO_GUARANTEE = "the privacy guarantee does not hold"


def create_private(kind="fixed"):
    inner = FedAvg(fraction_evaluate=0.0)
    if kind == "fixed":
        return DifferentialPrivacyClientSideFixedClipping(inner, 0.5, 1.0, NUM_NODES)
    return DifferentialPrivacyClientSideAdaptiveClipping(
        inner, 0.5, NUM_NODES, clipped_count_stddev=1.0
    )


def run(strategy, mod=fixedclipping_mod, num_failing=0):
    """Return the model after a round of tiny updates, so that it is mostly noise."""

    def step(arrays, partition):
        if partition < num_failing:
            raise RuntimeError("out of battery")
        return {name: x + np.float32(1e-4) for name, x in arrays.items()}

    grid = LoopbackGrid(app_of(step, [CompressionMod(), mod]), NUM_NODES)
    zeros = np.zeros(2000, np.float32)
    initial = record_of(**{"fc.weight": zeros, "bn.running_mean": zeros})
    with seeded_noise():
        return train(strategy, grid=grid, arrays=initial, num_rounds=1).arrays


@pytest.mark.parametrize("num_failing", [0, 2])
@pytest.mark.parametrize("way", ["direct", "held"])
@pytest.mark.parametrize("kind", ["fixed", "adaptive"])
def test_the_model_equals_the_one_without_the_argument(kind, way, num_failing):
    mod = fixedclipping_mod if kind == "fixed" else adaptiveclipping_mod

    def run_with(**settings):
        private = create_private(kind)
        inner = private if way == "direct" else hold(private)
        return run(Compressed(inner, seed=0, **settings), mod, num_failing)

    found = run_with(linear=True)
    assert found == run_with()
    if kind == "fixed" and (way == "direct" or not num_failing):  # or Flower skips it
        for array in found.values():
            needed = 0.5 / (NUM_NODES - num_failing)
            assert array.numpy().std() == pytest.approx(needed, rel=0.1)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"feedback": "ef21"}, 'but feedback="ef21'),
        ({"feedback": "ef21", "memory": "per-node"}, 'but feedback="ef21'),
        ({"moments": True}, "omit moments="),
    ],
)
def test_unsafe_settings_of_a_held_wrapper_still_warn_and_train(settings, words):
    strategy = Compressed(hold(create_private()), linear=True, **settings)
    with logged() as lines:
        assert run(strategy)["fc.weight"].numpy().any()
    (warning,) = (line for line in lines if NO_GUARANTEE in line)
    assert words in warning


def test_moments_stay_accepted_with_an_aggregation_of_flower():
    holder = FedMedian(fraction_evaluate=0.0)
    holder.fallback = create_private()
    with logged() as lines:
        model = run(
            Compressed(holder, linear=True, moments=True), lambda m, c, f: f(m, c)
        )
    np.testing.assert_allclose(model["bn.running_mean"].numpy(), 1e-4, rtol=1e-3)
    assert any(NO_GUARANTEE in line for line in lines)
