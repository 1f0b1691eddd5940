"""Tests that the rounding residual keeps corrections from shifting the mean."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from fl_lowrank import rng
from fl_lowrank.research import topology
from fl_lowrank.research.consensus import (
    Averaging,
    Flows,
    Pairs,
    draw_edges,
    draw_matching,
    due,
    rounding_residual,
)
from fl_lowrank.research.mixing.weights import Mixing, fastest, metropolis
from fl_lowrank.research.topology import Topology

GRAPHS = {
    "cycle 4": topology.cycle(4),
    "torus": topology.torus(6, 6),
    "complete": topology.complete(4),
    "star": topology.star(9),
}
Active = Callable[[int], Tensor]
Train = Callable[[Tensor, int], Tensor]


def averaging(graph: Topology) -> Averaging:
    return Averaging(metropolis(graph), metropolis(graph))


def algorithms(graph: Topology) -> dict[str, tuple[Flows, Active]]:
    n, every = graph.num_nodes, torch.arange(len(graph.edges))
    periods, source = [(1, 2, 4)[i % 3] for i in range(n)], rng.stream(6, "gossip")
    none = every[:0]
    return {
        "consensus": (averaging(graph), lambda _: every),
        "every third step": (averaging(graph), lambda k: none if k % 3 else every),
        "own periods": (
            averaging(graph),
            lambda k: due(graph, k, periods).nonzero().reshape(-1),
        ),
        "gossip": (Pairs(graph), lambda k: draw_edges(graph, n, source.child(k))),
        "gossip on matchings": (
            Pairs(graph),
            lambda k: draw_matching(graph, n, source.child(k)),
        ),
    }


def mix(x: Tensor, residual: Tensor, flows: Flows, edges: Tensor) -> None:
    ends = flows.topology.vertices_at(edges)
    rounding_residual.add_corrections(
        x, residual, lambda part: flows.of(y := x[:, part], y.shape[1], edges), ends
    )


def pull(n: int, d: int) -> Train:
    """Return a local step that moves each vertex 20% towards its own target."""
    targets = 1.0 + rng.stream(8, "targets").normal(n, d)
    return lambda x, _: x - 0.2 * (x - targets.to(x.dtype))


def noise(n: int, d: int) -> Train:
    source = rng.stream(8, "noise")
    return lambda x, k: x - 0.01 * source.child(k).normal(n, d).to(x.dtype)


def drift(
    graph: Topology,
    rule: tuple[Flows, Active],
    train: Train,
    num_steps: int,
    *,
    dtype: torch.dtype = torch.float32,
    drop_residual: bool = False,
) -> tuple[float, float]:
    """Return the relative drift of the mean, with and without the residual."""
    d = 32
    x = (1.0 + rng.stream(8, "start").normal(d)).to(dtype).repeat(graph.num_nodes, 1)
    residual = torch.zeros_like(x, dtype=rounding_residual.DTYPE)
    mean = x.double().mean(dim=0)
    flows, active = rule
    for k in range(num_steps):
        before = x
        x = train(x, k)
        mean += (x.double() - before.double()).mean(dim=0)
        x = x.clone()
        mix(x, residual, flows, active(k))
        if drop_residual:
            residual.zero_()
    drift_sum = (
        rounding_residual.total(x, residual).mean(dim=0) - mean
    ).norm() / mean.norm()
    return float(drift_sum), float((x.double().mean(dim=0) - mean).norm() / mean.norm())


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("train", [pull, noise])
@pytest.mark.parametrize("algorithm", algorithms(GRAPHS["cycle 4"]))
def test_corrections_preserve_the_mean(
    algorithm: str, train: Callable[[int, int], Train], graph: str
) -> None:
    network = GRAPHS[graph]
    rule = algorithms(network)[algorithm]
    drift_sum, drift_x = drift(network, rule, train(network.num_nodes, 32), 200)
    assert drift_sum < 1e-13
    assert drift_x < 6e-8  # half a unit in the last place


@pytest.mark.parametrize("algorithm", algorithms(GRAPHS["cycle 4"]))
def test_corrections_preserve_the_mean_over_many_steps(algorithm: str) -> None:
    """A constant pull on a cycle is the worst case: rounding errors share a sign."""
    graph = GRAPHS["cycle 4"]
    rule = algorithms(graph)[algorithm]
    drift_sum, drift_x = drift(graph, rule, pull(graph.num_nodes, 32), 2000)
    print(
        f"the mean has moved by {drift_sum:.2g} of its norm, that of x by {drift_x:.2g}"
    )
    assert drift_sum < 2e-13  # 1e-16 per step
    assert drift_x < 6e-8


@pytest.mark.parametrize(
    ("dtype", "ulp"),
    [(torch.float16, 2**-11), (torch.bfloat16, 2**-8), (torch.float64, 1e-16)],
)
def test_corrections_preserve_the_mean_across_dtypes(
    dtype: torch.dtype, ulp: float
) -> None:
    graph = GRAPHS["cycle 4"]
    rule = algorithms(graph)["consensus"]
    drift_sum, drift_x = drift(graph, rule, pull(4, 32), 1000, dtype=dtype)
    assert drift_sum < 1e-7 * ulp * 1000 + 1e-13
    assert drift_x < 1.5 * ulp + 1e-13


def test_without_the_residual_rounding_errors_accumulate() -> None:
    graph = GRAPHS["cycle 4"]
    rule = algorithms(graph)["consensus"]
    _, few = drift(graph, rule, pull(4, 32), 500, drop_residual=True)
    _, many = drift(graph, rule, pull(4, 32), 1000, drop_residual=True)
    assert many > 1.8 * few > 1e-6


def test_only_endpoints_of_active_edges_change() -> None:
    graph = GRAPHS["cycle 4"]
    x = rng.stream(9).normal(4, 40_000)  # more than one block of columns
    residual, before = 1e-8 * rng.stream(10).normal(4, 40_000), x.clone()
    residual_before = residual.clone()
    flows, edge = averaging(graph), torch.tensor([0])
    mix(x, residual, flows, edge)
    ends, others = list(graph.edges[0]), [2, 3]
    assert set(ends).isdisjoint(others)
    assert torch.equal(x[others], before[others])
    assert torch.equal(residual[others], residual_before[others])
    exact = rounding_residual.total(before, residual_before) + flows.of(
        before, 40_000, edge
    )
    assert torch.equal(x[ends], exact[ends].float())
    assert torch.equal(residual[ends], (exact[ends] - x[ends]).float())
    mix(x, residual, flows, edge[:0])
    assert torch.equal(x[ends], exact[ends].float())


def test_splitting_off_the_residual_does_not_modify_the_input() -> None:
    exact = rng.stream(11).normal(50).double() * (1 + 2.0**-40)
    copy = exact.clone()
    for dtype in (torch.float32, torch.float64):
        x, residual = rounding_residual.round_with_residual(exact, dtype)
        assert (x.dtype, residual.dtype) == (dtype, torch.float32)
        assert torch.equal(exact, copy)
        torch.testing.assert_close(
            rounding_residual.total(x, residual), exact, rtol=1e-14, atol=0
        )
        assert torch.equal(x, exact.to(dtype))


@pytest.mark.gpu
def test_gpu_result_is_bit_identical() -> None:
    graph = topology.random_edges(12, 26, seed=22)
    mixing: Mixing = fastest(graph)
    for flows in (Averaging(mixing, mixing), Pairs(graph)):
        found = []
        for device in ("cpu", "cuda"):
            x = rng.stream(12).normal(12, 40_000).to(device)
            residual = torch.zeros_like(x)
            for _ in range(3):
                mix(x, residual, flows, torch.arange(len(graph.edges)))
            found.append((x.cpu(), residual.cpu()))
        assert torch.equal(found[0][0], found[1][0])
        assert torch.equal(found[0][1], found[1][1])
