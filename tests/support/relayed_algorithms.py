"""Consensus algorithms, and networks of a relay and its clients that run them."""

from collections.abc import Callable

import torch
from torch import Tensor

from fl_lowrank import rng
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.research import topology
from fl_lowrank.research.consensus import (
    Averaging,
    Flows,
    Pairs,
    Tracking,
    contractive,
    draw_edges,
    draw_matching,
    due,
)
from fl_lowrank.research.mixing.weights import max_degree
from fl_lowrank.wire.payloads import layout_of
from tests.support.consensus_network import (
    ConsensusNetwork,
)

CYCLE = topology.cycle(4)
MIXING = max_degree(CYCLE)
MODEL = {
    "weight": rng.stream(1, "weight").normal(8, 10),
    "bias": 1.0 + rng.stream(1, "bias").normal(16),
}
TOPK = str(contractive(ModelCodec("topk(fraction=0.3)"), layout_of(MODEL)))

Edges = Callable[[int], Tensor]
ALL_EDGES = torch.arange(len(CYCLE.edges))


def every_third(step: int) -> Tensor:
    return ALL_EDGES if step % 3 == 0 else ALL_EDGES[:0]


def mixed_periods(step: int) -> Tensor:
    return due(CYCLE, step, [1, 1, 2, 2]).nonzero().reshape(-1)


#: Each algorithm's mixing rule, spec string and active edges.
ALGORITHMS: dict[str, tuple[Flows, str, Edges]] = {
    "consensus": (Averaging(MIXING, MIXING), "identity()", lambda _: ALL_EDGES),
    "every third": (Averaging(MIXING, MIXING), "identity()", every_third),
    "unequal": (Averaging(MIXING, MIXING), "identity()", mixed_periods),
    "gossip": (
        Pairs(CYCLE),
        "identity()",
        lambda step: draw_edges(CYCLE, 3, rng.stream(2, step)),
    ),
    "matching": (
        Pairs(CYCLE),
        "identity()",
        lambda step: draw_matching(CYCLE, 2, rng.stream(2, step)),
    ),
    "choco": (Tracking(MIXING, MIXING, 0.3), TOPK, lambda _: ALL_EDGES),
    "choco, unequal": (Tracking(MIXING, MIXING, 0.3), TOPK, mixed_periods),
}


def make_network(
    name: str, loss: float = 0.0, seed: int = 0
) -> tuple[ConsensusNetwork, Edges]:
    flows, codec, edges = ALGORITHMS[name]
    return ConsensusNetwork(flows, MODEL, codec, loss=loss, seed=seed), edges
