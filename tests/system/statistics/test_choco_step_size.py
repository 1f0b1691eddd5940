"""The tuned step size of CHOCO gossip is the fastest, and predicts real runs."""

import math

import pytest
import torch
from torch import Tensor

from fl_lowrank import rng
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.research import topology
from fl_lowrank.research.consensus import Choco, contractive, tune_gamma
from fl_lowrank.research.mixing.weights import max_degree, metropolis
from fl_lowrank.wire.payloads import TensorLayout

LAYOUT = {
    "weight": TensorLayout((8, 10), torch.float32),
    "bias": TensorLayout((16,), torch.float32),
}
DIMENSION = 96
CYCLE, TRIANGLE = metropolis(topology.cycle(4)), max_degree(topology.cycle(3))


def initial_models(num_nodes: int, key: int = 0) -> Tensor:
    return rng.stream(40, key).normal(num_nodes, DIMENSION) + 1.0


def test_tune_gamma_finds_the_fastest_step_size() -> None:
    codec = contractive(ModelCodec("flat(inner=topk(fraction=0.2))"), LAYOUT)
    found = tune_gamma(CYCLE, codec, LAYOUT, rng.stream(46), steps=40)
    assert found.rates[found.gamma] == min(found.rates.values()) < 1
    assert set(found.rates) >= {found.gamma / 2, found.gamma, 2 * found.gamma}
    # The tuned gamma also works for other vectors and more steps.
    choco = Choco(CYCLE, codec, LAYOUT, found.gamma)
    x = initial_models(4)
    state, distance = choco.init(torch.zeros_like(x)), (x - x.mean(dim=0)).norm()
    for k in range(100):
        x, state, _ = choco.step(x, state, rng.stream(47, k))
    assert float((x - x.mean(dim=0)).norm()) < 0.05 * float(distance)


@pytest.mark.parametrize("spec", ["flat(inner=topk(fraction=0.1))", "svd(rank=30)"])
def test_tuned_rates_match_those_of_a_real_run(spec: str) -> None:
    """Tuning uses only parts of large tensors, and does not serialize messages."""
    layout = {"weight": TensorLayout((300, 300), torch.float32)}
    codec = contractive(ModelCodec(spec), layout)
    found = tune_gamma(CYCLE, codec, layout, rng.stream(51), gammas=(0.2,), steps=20)
    choco = Choco(CYCLE, codec, layout, 0.2)
    x = rng.stream(52).normal(4, 90_000)
    mean, state, distances = x.mean(dim=0), choco.init(torch.zeros_like(x)), []
    for k in range(20):
        x, state, _ = choco.step(x, state, rng.stream(53, k))
        distances.append(math.hypot((x - mean).norm(), (x - state.public).norm()))
    rate = (distances[-1] / distances[9]) ** 0.1
    assert found.rates[0.2] == pytest.approx(rate, abs=0.002)


@pytest.mark.parametrize("spec", ["topk(k=2)", "randk(k=10)"])
def test_strong_compression_needs_a_small_step_size(spec: str) -> None:
    """A larger step size looks stable at first, and then the vertices diverge."""
    codec = contractive(ModelCodec(f"flat(inner={spec})"), LAYOUT)
    found = tune_gamma(CYCLE, codec, LAYOUT, rng.stream(54))
    assert found.gamma <= 0.1

    def remaining_distance(gamma: float) -> float:
        """Return the fraction of the distance left after 300 noisy steps."""
        choco, x = Choco(CYCLE, codec, LAYOUT, gamma), initial_models(4)
        state, distance = choco.init(torch.zeros_like(x)), (x - x.mean(dim=0)).norm()
        for k in range(300):
            x = x + 0.01 * rng.stream(55, k).normal(4, DIMENSION)
            x, state, _ = choco.step(x, state, rng.stream(56, k))
        return float((x - x.mean(dim=0)).norm() / distance)

    assert remaining_distance(found.gamma) < 0.2
    assert remaining_distance(0.4) > 1.0
