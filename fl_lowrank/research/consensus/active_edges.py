"""Selection of the edges that mix at a step: periodic, random or asynchronous."""

import math
import operator
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import SupportsIndex, cast

import torch
from torch import Tensor

from ...errors import SettingError
from ...parsing import numbers
from ...parsing.names import split_names
from ...rng import Rng
from ..topology import Topology, networkx


def periods_of(
    who: str, topology: Topology, periods: int | str | Sequence[int]
) -> tuple[int, ...]:
    """Return one period per vertex, from a shared value or a list.

    Raises
    ------
    SettingError
        If there is not one period of at least 1 for each vertex.
    """
    n = topology.num_nodes
    found: list[object]
    found = list(periods) if isinstance(periods, Iterable) else [periods] * n
    if isinstance(periods, str):
        texts = split_names(periods)
        found = [*texts] * (n if len(texts) == 1 else 1)
    whole = [whole_number(period, 1) for period in found]
    if len(whole) != n or None in whole:
        msg = (
            f"{who}: expected {n} periods (integers of at least 1, one for each "
            f"vertex), found {found}"
        )
        raise SettingError(msg)
    return tuple(period for period in whole if period is not None)


def whole_number(value: object, least: int) -> int | None:
    """Parse an integer, also from NumPy or a string; None if invalid or too small."""
    try:
        if isinstance(value, str):
            number = numbers.parse_int(value)
        else:
            number = operator.index(cast("SupportsIndex", value))
    except TypeError, ValueError:
        return None
    return number if number >= least else None


def due(topology: Topology, step: int, periods: Sequence[int]) -> Tensor:
    """Return a mask of the edges whose endpoints are both due at a step.

    A vertex is due at the multiples of its period. If one endpoint mixed without the
    other, the average would drift. For example, on a cycle of 6 with periods 1, 1, 2,
    2, 4, 4 and weights 1/3, the values 0 to 5 would converge to 3.5 if steps are
    counted from 1, or to 3.0 if from 0, instead of their average 2.5.

    Parameters
    ----------
    topology : Topology
        The graph.
    step : int
        Number of the step, from 0.
    periods : sequence of int
        Period of each vertex, at least 1.

    Returns
    -------
    Tensor
        Booleans, shape (edges,): True for edges that mix.

    Raises
    ------
    SettingError
        If there is not one period of at least 1 for each vertex.
    """
    found = periods_of("due", topology, periods)
    ready = torch.tensor([step % period == 0 for period in found])
    first, second = topology.ends()
    return ready[first] & ready[second]


def connects(topology: Topology, periods: Sequence[int], num_steps: int) -> bool:
    """Return whether the edges that mix again after step 0 connect all vertices.

    Mixing at step 0 has no effect, because all models are still equal. Without later
    mixing, clients train in isolation: with periods 7, 11, 13 and 17 on a cycle, no
    edge mixes again for 77 steps.
    """
    often = [
        (i, j)
        for i, j in topology.edges
        if math.lcm(periods[i], periods[j]) < num_steps
    ]
    graph = networkx().Graph(often)
    graph.add_nodes_from(range(topology.num_nodes))
    return bool(networkx().is_connected(graph))


def draw_edges(topology: Topology, count: int, rng: Rng) -> Tensor:
    """Sample edges uniformly, with replacement.

    If the endpoints of the sampled edges are averaged sequentially, each edge
    multiplies the expected squared distance to the average by at most
    ``1 - l_2 / (2 |E|)``, where ``l_2`` is the algebraic connectivity. See S. Boyd, A.
    Ghosh, B. Prabhakar, D. Shah, "Randomized Gossip Algorithms", IEEE Transactions on
    Information Theory 52, 2006, here specialized to a uniform choice of edges.

    Returns
    -------
    Tensor
        Indices into ``topology.edges``, int64, shape (count,).

    Raises
    ------
    SettingError
        If the graph has no edges.
    """
    if not topology.edges:
        msg = "gossip: expected a graph with edges, found none; use at least two nodes"
        raise SettingError(msg)
    bits = rng.bits32(count).to(torch.int64) & 0xFFFFFFFF
    return (bits * len(topology.edges)) >> 32


def draw_matching(topology: Topology, count: int, rng: Rng) -> Tensor:
    """Sample a matching: up to ``count`` edges that share no endpoint.

    The edges are visited in random order, and each is taken if both endpoints are free.

    Returns
    -------
    Tensor
        Indices into ``topology.edges``, int64. Fewer than ``count`` if the matching
        cannot be extended.
    """
    order = rng.bits32(len(topology.edges)).argsort(stable=True).tolist()
    taken: set[int] = set()
    chosen: list[int] = []
    for edge in order:
        ends = topology.edges[edge]
        if len(chosen) < count and taken.isdisjoint(ends):
            chosen.append(edge)
            taken.update(ends)
    return torch.tensor(chosen, dtype=torch.int64)


@dataclass(frozen=True)
class Tick:
    """One event of asynchronous gossip.

    Attributes
    ----------
    vertex : int
        The vertex whose clock has ticked.
    edge : int
        Index into ``topology.edges`` of the edge to the neighbor that the vertex
        contacts.
    wait : float
        Time since the last event.
    """

    vertex: int
    edge: int
    wait: float


def draw_tick(topology: Topology, speeds: Sequence[float], rng: Rng) -> Tick:
    """Sample the next event of gossip in which every vertex has a Poisson clock.

    The time until the next tick of any clock is exponentially distributed, with the sum
    of the speeds as its rate. The tick belongs to a vertex with probability
    proportional to its speed. This is the asynchronous time model of Boyd, Ghosh,
    Prabhakar and Shah; see `draw_edges`.

    Parameters
    ----------
    topology : Topology
        The graph, of at least two vertices.
    speeds : sequence of float
        Expected ticks of each vertex per unit of time; positive.
    rng : Rng
        Random numbers for this event.
    """
    when, who, whom = rng.uniform(3).double().tolist()
    ends = torch.tensor(speeds, dtype=torch.float64).cumsum(0)
    total = float(ends[-1])
    vertex = int(torch.searchsorted(ends, who * total, right=True))
    own = [number for number, pair in enumerate(topology.edges) if vertex in pair]
    return Tick(vertex, own[int(whom * len(own))], -math.log1p(-when) / total)
