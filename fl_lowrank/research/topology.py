"""Communication graphs for decentralized training, with vertices 0 to n - 1.

Any undirected networkx graph or edge list can be used; the constructors here cover the
graphs common in the consensus literature. Vertices are the clients' partition IDs.
"""

import math
import operator
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from ..errors import SettingError
from ..numerics.entries import require_real
from ..runtime import extras

if TYPE_CHECKING:
    # Annotations quote this name, or `inspect.signature` would raise NameError.
    import networkx as nx

type Edge = tuple[int, int]


def networkx() -> Any:
    """Import networkx lazily, since it would add 10% to a client's startup time."""
    return extras.load("networkx", "decentralised", "decentralised training")


@dataclass(frozen=True)
class Topology:
    """A connected simple graph.

    Attributes
    ----------
    num_nodes : int
        At least 1.
    edges : tuple of (int, int)
        Each edge once, the smaller vertex first, in increasing order. Vectors of edge
        weights have the same order.

    Raises
    ------
    SettingError
        If there are no vertices, an edge is a self-loop or has an unknown endpoint, or
        the graph is not connected.
    """

    num_nodes: int
    edges: tuple[Edge, ...]

    def __post_init__(self) -> None:
        if self.num_nodes < 1:
            msg = f"topology: expected at least one vertex, found {self.num_nodes}"
            raise SettingError(msg)
        bad = next(
            (e for e in self.edges if not 0 <= e[0] < e[1] < self.num_nodes), None
        )
        if bad is not None or tuple(sorted(set(self.edges))) != self.edges:
            msg = (
                f"topology: expected sorted edges (i, j) with 0 <= i < j < "
                f"{self.num_nodes}, each once, found {bad or 'others'}; use from_edges"
            )
            raise SettingError(msg)
        found = networkx().connected_components(self.to_networkx())
        pieces = [sorted(piece) for piece in found]
        if len(pieces) > 1:
            msg = (
                f"topology: the graph of {self.num_nodes} vertices and "
                f"{len(self.edges)} edges is not connected, so vertices "
                f"{pieces[0][:5]} and {pieces[1][:5]} cannot reach consensus; add "
                f"edges between its {len(pieces)} components, or train each separately"
            )
            raise SettingError(msg)

    def to_networkx(self) -> "nx.Graph":  # noqa: UP037 - imported for types only
        """Convert the topology to a networkx graph."""
        graph = networkx().Graph()
        graph.add_nodes_from(range(self.num_nodes))
        graph.add_edges_from(self.edges)
        return graph

    def ends(self, device: torch.device | str = "cpu") -> tuple[Tensor, Tensor]:
        """Return the first and second endpoints of all edges, as int64 vectors."""
        pairs = torch.tensor(self.edges, dtype=torch.int64, device=device).reshape(
            -1, 2
        )
        return pairs[:, 0], pairs[:, 1]

    def vertices_at(self, edges: Tensor) -> Tensor:
        """Return the sorted, distinct endpoints of the edges with these indices."""
        here = torch.zeros(self.num_nodes, dtype=torch.bool, device="cpu")
        here[torch.cat([ends[edges] for ends in self.ends()])] = True
        return here.nonzero().reshape(-1)

    def degrees(self) -> Tensor:
        """Return the degree of each vertex, shape (n,), int64."""
        return torch.bincount(torch.cat(self.ends()), minlength=self.num_nodes)

    def neighbours(self, node: int) -> tuple[int, ...]:
        """Return the neighbors of a vertex, in increasing order."""
        ends = ((j if i == node else i) for i, j in self.edges if node in (i, j))
        return tuple(sorted(ends))

    @cached_property
    def matchings(self) -> tuple[Tensor, ...]:
        """A partition of the edges into matchings, as int64 indices into `edges`.

        A greedy edge coloring yields at most ``2 d - 1`` matchings, where d is the
        maximum degree. The edges of one matching can mix simultaneously.
        """
        classes: list[tuple[list[int], set[int]]] = []
        for number, ends in enumerate(self.edges):
            for chosen, taken in classes:
                if taken.isdisjoint(ends):
                    chosen.append(number)
                    taken.update(ends)
                    break
            else:
                classes.append(([number], set(ends)))
        return tuple(torch.tensor(chosen, device="cpu") for chosen, _ in classes)

    def laplacian(self, weights: Tensor | None = None) -> Tensor:
        """Return ``sum_e w_e (e_i - e_j)(e_i - e_j)^T``, shape (n, n), float64.

        Parameters
        ----------
        weights : Tensor, optional
            Weights of the edges, shape (edges,); ones by default.
        """
        first, second = self.ends()
        ones = torch.ones(len(self.edges), dtype=torch.float64, device="cpu")
        w = ones if weights is None else weights
        require_real("laplacian", w.dtype)
        w = w.to(torch.float64)
        n = self.num_nodes
        out = torch.zeros(n, n, dtype=torch.float64, device="cpu")
        for i, j in ((first, second), (second, first)):
            out.index_put_((i, i), w, accumulate=True)
            out.index_put_((i, j), -w, accumulate=True)
        return out

    def algebraic_connectivity(self) -> float:
        """Return the second smallest eigenvalue of the Laplacian (Fiedler value)."""
        if self.num_nodes == 1:
            return 0.0
        return float(torch.linalg.eigvalsh(self.laplacian())[1])


def from_networkx(graph: "nx.Graph") -> Topology:  # noqa: UP037 - imported for types only
    """Create a topology from a networkx graph.

    Vertices labeled 0 to n - 1 keep their numbers; other labels are numbered in
    networkx's order. Parallel edges are merged, and self-loops are dropped.

    Raises
    ------
    SettingError
        If an edge has only one direction, if edges have different weights, or if the
        graph is not connected.
    """
    for a, b in graph.edges():
        if not graph.has_edge(b, a):
            msg = (
                f"topology: expected undirected edges, found one from {a!r} to {b!r} "
                "and none back; mixing is symmetric, so use "
                "from_networkx(graph.to_undirected())"
            )
            raise SettingError(msg)
    weights = [w for a, b, w in graph.edges(data="weight", default=1) if a != b]
    if any(w != weights[0] for w in weights):
        msg = (
            f"topology: expected edges of equal weight, found {weights[:5]}; remove "
            "the weights with from_networkx(nx.Graph(graph.edges())), and pass them "
            "to Mixing(topology, weights)"
        )
        raise SettingError(msg)
    nodes = list(graph.nodes)
    if set(nodes) == set(range(len(nodes))):
        nodes.sort()
    number = {node: i for i, node in enumerate(nodes)}
    pairs = ((number[a], number[b]) for a, b in graph.edges())
    return from_edges(pairs, len(number))


def from_edges(edges: Iterable[Edge], num_nodes: int | None = None) -> Topology:
    """Create a topology from edges in any order and direction.

    Parameters
    ----------
    edges : iterable of (int, int)
        Pairs of vertices; self-loops and duplicates are dropped.
    num_nodes : int, optional
        Number of vertices; by default the largest vertex plus one.

    Raises
    ------
    SettingError
        If an edge is not a pair of integers or has an endpoint out of range, or if the
        graph is not connected.
    """
    ends = [_ends(edge) for edge in edges]
    pairs = sorted({(min(e), max(e)) for e in ends if e[0] != e[1]})
    largest = max(map(max, ends), default=0)
    if num_nodes is None:
        num_nodes = largest + 1
    beyond = [e for e in pairs if not 0 <= e[0] <= e[1] < num_nodes]
    if beyond and num_nodes >= 1:
        msg = (
            f"topology: the edge {beyond[0]} has an endpoint outside the {num_nodes} "
            f"vertices, which are 0 to {num_nodes - 1}"
        )
        raise SettingError(msg)
    return Topology(num_nodes, tuple(pairs))


def _ends(edge: Sequence[int]) -> Edge:
    """Convert an edge of NumPy, PyTorch or Python integers to a pair of ints."""
    try:
        first, second = map(operator.index, edge)
    except TypeError, ValueError:
        msg = f"topology: expected edges of two integers each, found {edge!r}"
        raise SettingError(msg) from None
    return first, second


def cycle(num_nodes: int, chords: Sequence[int] = ()) -> Topology:
    """Create a ring: connect i to i + 1, and to i + c for each chord c, modulo n."""
    return from_edges(
        ((i, (i + c) % num_nodes) for c in (1, *chords) for i in range(num_nodes)),
        num_nodes,
    )


def torus(rows: int, columns: int) -> Topology:
    """Create a 2D grid that wraps around, so each vertex has four neighbors."""
    return from_networkx(networkx().grid_2d_graph(rows, columns, periodic=True))


def complete(num_nodes: int) -> Topology:
    """Create a complete graph, which connects every vertex to all others."""
    return from_networkx(networkx().complete_graph(num_nodes))


def star(num_nodes: int) -> Topology:
    """Create a star, which connects vertex 0 to all others."""
    return from_edges(((0, i) for i in range(1, num_nodes)), num_nodes)


def exponential(num_nodes: int) -> Topology:
    """Create an exponential graph: connect i to i + 1, i + 2, i + 4, ... modulo n.

    B. Ying, K. Yuan, Y. Chen, H. Hu, P. Pan, W. Yin, "Exponential Graph is Provably
    Efficient for Decentralized Deep Training", NeurIPS 2021, arXiv 2110.13363; here
    undirected.
    """
    powers = [1 << k for k in range(max(num_nodes - 1, 1).bit_length())]
    return cycle(num_nodes, [c for c in powers if c < num_nodes])


def margulis(side: int) -> Topology:
    """Create the Margulis-Gabber-Galil expander on ``side**2`` vertices."""
    return from_networkx(networkx().margulis_gabber_galil_graph(side))


def chordal_cycle(prime: int) -> Topology:
    """Create an expander: connect i to i + 1 and to its inverse modulo a prime."""
    divisors = range(2, math.isqrt(max(prime, 0)) + 1)
    if prime < 2 or any(prime % k == 0 for k in divisors):
        msg = f"topology: expected a prime number of vertices, found {prime}"
        raise SettingError(msg)
    return from_networkx(networkx().chordal_cycle_graph(prime))


def random_regular(num_nodes: int, degree: int, seed: int) -> Topology:
    """Sample a random regular graph, which is an expander with high probability."""
    return _random_graph("random_regular_graph", degree, num_nodes, seed=seed)


def random_edges(num_nodes: int, num_edges: int, seed: int) -> Topology:
    """Sample uniformly among the graphs with ``num_edges`` edges (Erdos-Renyi)."""
    return _random_graph("gnm_random_graph", num_nodes, num_edges, seed=seed)


def small_world(num_nodes: int, degree: int, probability: float, seed: int) -> Topology:
    """Sample a connected small-world graph (Watts and Strogatz, 1998)."""
    kind = "connected_watts_strogatz_graph"
    return _random_graph(kind, num_nodes, degree, probability, seed=seed)


def _random_graph(kind: str, *settings: float, seed: int) -> Topology:
    """Call a networkx generator; raise `SettingError` if no such graph exists."""
    try:
        graph = getattr(networkx(), kind)(*settings, seed=seed)
    except networkx().NetworkXException as error:
        msg = f"topology: cannot generate such a graph: {error}"
        raise SettingError(msg) from None
    return from_networkx(graph)
