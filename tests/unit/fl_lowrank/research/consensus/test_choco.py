"""Tests for CHOCO gossip: mean preservation, convergence and tuning of gamma."""

import math

import pytest
import torch
from torch import Tensor

from fl_lowrank import rng
from fl_lowrank.errors import SettingError
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.research import topology
from fl_lowrank.research.consensus import Choco, contractive, due, tune_gamma
from fl_lowrank.research.mixing.weights import fastest, max_degree, metropolis
from fl_lowrank.types import Contractive, Exact
from fl_lowrank.wire.payloads import TensorLayout

LAYOUT = {
    "weight": TensorLayout((8, 10), torch.float32),
    "bias": TensorLayout((16,), torch.float32),
}
DIMENSION = 96
CYCLE, TRIANGLE = metropolis(topology.cycle(4)), max_degree(topology.cycle(3))
#: Contractive, unbiased, exact, stateful, rule-based and combined compressors.
COMPRESSORS = [
    "topk(fraction=0.2) >> natural()",
    "randk(fraction=0.3)",
    "sign()",
    "powersgd(rank=2)",
    "ecsq(nmse=0.1)",
    "dither_unbiased(nmse=0.1)",
    "flat(inner=randk(fraction=0.3))",
    "bias: f16(); *: qsgd(levels=4)",
    "identity()",
    "by_size(threshold=50, small=f16(), large=randk(fraction=0.3))",
]


def initial_models(num_nodes: int, key: int = 0) -> Tensor:
    return rng.stream(40, key).normal(num_nodes, DIMENSION) + 1.0


@pytest.mark.parametrize("spec", COMPRESSORS)
def test_choco_converges_to_the_mean(spec: str) -> None:
    codec = contractive(ModelCodec(spec), LAYOUT)
    choco = Choco(TRIANGLE, codec, LAYOUT, 0.4)
    x = initial_models(3)
    mean, distance = x.double().mean(dim=0), float((x - x.mean(dim=0)).norm())
    state = choco.init(torch.zeros_like(x))
    for k in range(60):
        x, state, sizes = choco.step(x, state, rng.stream(41, k))
        assert int(sizes.min()) > 0
    assert float((x - x.mean(dim=0)).norm()) < 0.1 * distance
    assert float((x.double().mean(dim=0) - mean).norm() / mean.norm()) < 1e-7


def drift(num_steps: int, spec: str, *, pulled: bool) -> tuple[float, float]:
    """Return the relative drift of the mean, with and without the rounding residual.

    The vertices take local steps, and some edges are inactive in every other step.
    """
    graph = topology.cycle(3)
    codec = contractive(ModelCodec(spec), LAYOUT)
    choco = Choco(metropolis(graph), codec, LAYOUT, 0.2)
    x = initial_models(1).repeat(3, 1)
    mean, state = x.double().mean(dim=0), choco.init(x)
    for k in range(num_steps):
        before = x
        if pulled:
            x = x - 0.01 * (x - initial_models(3))
        else:
            x = x - 0.01 * rng.stream(42, k).normal(3, DIMENSION)
        mean += (x.double() - before.double()).mean(dim=0)
        active = due(graph, k, [1, 1, 2])
        x, state, _ = choco.step(x, state, rng.stream(43, k), active)
    assert float((x - x.mean(dim=0)).norm()) < float(mean.norm())
    drift_x, drift_sum = x.double(), x.double() + state.rest
    moves = ((y.mean(dim=0) - mean).norm() / mean.norm() for y in (drift_sum, drift_x))
    first, second = map(float, moves)
    return first, second


@pytest.mark.parametrize("pulled", [True, False])
@pytest.mark.parametrize(
    ("spec", "num_steps"),
    [("flat(inner=randk(fraction=0.3))", 200), ("topk(fraction=0.2)", 60)],
)
def test_mixing_preserves_the_mean_with_local_steps(
    spec: str, num_steps: int, pulled: bool
) -> None:
    drift_sum, drift_x = drift(num_steps, spec, pulled=pulled)
    assert drift_sum < 1e-12
    assert drift_x < 6e-8  # half a unit in the last place


def test_mixing_preserves_the_mean_over_many_steps() -> None:
    drift_sum, drift_x = drift(600, "flat(inner=topk(fraction=0.2))", pulled=True)
    print(
        f"the mean has moved by {drift_sum:.2g} of its norm, that of x by {drift_x:.2g}"
    )
    assert drift_sum < 6e-14  # 1e-16 per step
    assert drift_x < 6e-8


def test_lossless_choco_equals_plain_mixing() -> None:
    choco = Choco(CYCLE, ModelCodec("identity()"), LAYOUT, 1.0)
    x = y = initial_models(4)
    state = choco.init(torch.zeros_like(x))
    update = {name: rng.stream(1).normal(*t.shape) for name, t in LAYOUT.items()}
    message, _ = choco.codec.encode(update, {}, rng.stream(0))
    for k in range(5):
        sent = x
        x, state, sizes = choco.step(x, state, rng.stream(44, k))
        torch.testing.assert_close(state.public, sent, rtol=1e-5, atol=1e-6)
        assert sizes.tolist() == [len(message)] * 4
        y = CYCLE.step(y)
    torch.testing.assert_close(x, y, rtol=1e-5, atol=1e-5)


def test_vertices_without_active_edges_send_nothing_and_do_not_change() -> None:
    choco = Choco(CYCLE, ModelCodec("topk(k=5)"), LAYOUT, 0.4)
    x = initial_models(4)
    state = choco.init(torch.zeros_like(x))
    active = torch.tensor([True, False, False, False])  # the edge (0, 1)
    after, later, sizes = choco.step(x, state, rng.stream(45), active)
    assert sizes[:2].min() > 0
    assert sizes[2:].tolist() == [0, 0]
    assert torch.equal(after[2:], x[2:])
    assert torch.equal(later.public[2:], state.public[2:])
    assert not torch.equal(after[:2], x[:2])
    assert not state.public.any()


@pytest.mark.parametrize("spec", COMPRESSORS)
def test_contractive_makes_every_compressor_contractive(spec: str) -> None:
    found = contractive(ModelCodec(spec), LAYOUT).guarantee(LAYOUT)
    assert isinstance(found, Contractive | Exact)


def test_only_unbiased_compressors_are_shrunk() -> None:
    def shrunk(spec: str) -> str:
        return str(contractive(ModelCodec(spec), LAYOUT))

    assert shrunk("topk(k=5)") == "topk(k=5)"
    assert shrunk("randk(k=5)") == "shrunk(inner=randk(k=5))"
    assert shrunk("flat(inner=randk(k=5))") == "flat(inner=shrunk(inner=randk(k=5)))"
    rules = "bias: f16(); *: shrunk(inner=randk(k=5))"
    assert shrunk("bias: f16(); *: randk(k=5)") == rules
    assert shrunk(rules) == rules


def test_compressor_without_a_guarantee_is_rejected() -> None:
    with pytest.raises(SettingError, match=r"'weight', found eden\(\) with NoG"):
        contractive(ModelCodec("eden(bits=1)"), LAYOUT)


@pytest.mark.parametrize(
    ("graph", "compressor"),
    [
        (topology.cycle(4), "identity()"),
        (topology.cycle(4), "natural()"),
        (topology.complete(4), "identity()"),
        (topology.complete(4), "natural()"),
        (topology.complete(4), "qsgd(levels=255)"),
    ],
    ids=str,
)
def test_largest_step_size_is_fastest_for_nearly_lossless_compressors(
    graph: topology.Topology, compressor: str
) -> None:
    """This holds even if the rounding floor is reached long before the last step."""
    mixing = metropolis(graph)
    codec = contractive(ModelCodec(compressor), LAYOUT)
    found = tune_gamma(mixing, codec, LAYOUT, rng.stream(48))
    assert found.gamma == 0.8
    assert list(found.rates.values()) == sorted(found.rates.values())
    if compressor == "identity()":
        # This is the second eigenvalue of (1 - gamma) I + gamma W.
        for gamma, rate in found.rates.items():
            assert rate == pytest.approx(1 - gamma * mixing.spectral_gap, abs=0.01)


def test_tune_gamma_detects_an_unstable_step_size() -> None:
    mixing = fastest(topology.star(4))
    codec = contractive(ModelCodec("topk(k=1)"), LAYOUT)
    found = tune_gamma(
        mixing, codec, LAYOUT, rng.stream(49), gammas=(0.01, 20.0), steps=20
    )
    assert found.gamma == 0.01
    assert found.rates[20.0] == math.inf
    with pytest.raises(SettingError, match="pass a smaller gamma, or compress less"):
        tune_gamma(mixing, codec, LAYOUT, rng.stream(49), gammas=(20.0,), steps=20)


def test_a_single_vertex_sends_nothing() -> None:
    alone = Choco(max_degree(topology.complete(1)), ModelCodec("sign()"), LAYOUT, 0.4)
    x = initial_models(1)
    after, _, sizes = alone.step(x, alone.init(x), rng.stream(50))
    assert torch.equal(after, x)
    assert sizes.tolist() == [0]
