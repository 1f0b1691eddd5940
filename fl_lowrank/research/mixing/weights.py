"""Mixing weights, which set how far a vertex moves towards each neighbor per step.

One mixing step is ``x_i <- x_i + sum_j w_ij (x_j - x_i)``. The mixing matrix
``W = I - L(w)`` is symmetric and its rows sum to 1, so the average is preserved.
``rho`` is the spectral norm of ``W - J``, where J is the averaging matrix; each step
multiplies the distance from the average by at most ``rho``. Weights may be negative.

References
----------
L. Xiao, S. Boyd, "Fast Linear Iterations for Distributed Averaging", Systems & Control
Letters 53, 2004: best constant weight (section 4.1), fastest weights as a semidefinite
program (section 3).
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from ...errors import SettingError, require_kind
from ...numerics.entries import require_real
from ...runtime import extras
from ..topology import Topology
from .edge_exchange import Matching, exchange, flow


@dataclass(frozen=True, eq=False)
class Mixing:
    """A topology with weights on its edges.

    Attributes
    ----------
    topology : Topology
        The graph.
    weights : Tensor
        Weights of the edges, shape (edges,), float64.

    Raises
    ------
    SettingError
        If there is not one finite weight for each edge.
    """

    topology: Topology
    weights: Tensor

    def __post_init__(self) -> None:
        _require_topology(self.topology)
        require_real("mixing", torch.as_tensor(self.weights, device="cpu").dtype)
        weights = torch.as_tensor(self.weights, dtype=torch.float64, device="cpu")
        edges = len(self.topology.edges)
        if weights.shape != (edges,) or not bool(weights.isfinite().all()):
            msg = (
                f"mixing: expected {edges} finite weights, one for each edge in the "
                f"order of the topology's edges, found {weights.numel()} of shape "
                f"{tuple(weights.shape)}: {weights.reshape(-1)[:8].tolist()}"
            )
            raise SettingError(msg)
        object.__setattr__(self, "weights", weights)

    @cached_property
    def matrix(self) -> Tensor:
        """``W = I - L(w)``, shape (n, n), float64."""
        one = torch.eye(self.topology.num_nodes, dtype=torch.float64, device="cpu")
        return one - self.topology.laplacian(self.weights)

    @cached_property
    def rho(self) -> float:
        """Contraction factor of one mixing step; consensus requires ``rho < 1``."""
        n = self.topology.num_nodes
        mean = torch.full((n, n), 1.0 / n, dtype=torch.float64, device="cpu")
        return float(torch.linalg.eigvalsh(self.matrix - mean).abs().max())

    @property
    def spectral_gap(self) -> float:
        """``1 - rho``."""
        return 1.0 - self.rho

    def step(self, x: Tensor, active: Tensor | None = None) -> Tensor:
        """Apply one mixing step, which preserves the average.

        Parameters
        ----------
        x : Tensor
            Values of the vertices, shape (n, d), of any floating-point dtype and
            device.
        active : Tensor, optional
            Booleans, shape (edges,): the edges that mix; all by default.

        Returns
        -------
        Tensor
            The mixed values. One endpoint of an edge loses exactly what the other
            gained after rounding, so the sum changes only if their exponents differ.
        """
        return exchange(x, self._matchings(x, active, 1.0, x.dtype), x)

    def flow(
        self, public: Tensor, active: Tensor | None = None, rate: float = 1.0
    ) -> Tensor:
        """Return each vertex's correction, its row of ``rate (W - I) public``.

        Parameters
        ----------
        public : Tensor
            Public copies of the vertices, shape (n, d).
        active : Tensor, optional
            See `step`.
        rate : float
            Factor applied to the weights, such as CHOCO's gamma.

        Returns
        -------
        Tensor
            float64, shape (n, d), on the device of ``public``. The rows sum to 0, up to
            float64 rounding.
        """
        require_real("Mixing.flow", public.dtype)
        return flow(public, self._matchings(public, active, rate, torch.float64))

    def _matchings(
        self, x: Tensor, active: Tensor | None, rate: float, dtype: torch.dtype
    ) -> list[Matching]:
        first, second = self.topology.ends()
        found = []
        for edges in self.topology.matchings:
            kept = edges if active is None else edges[active.cpu()[edges]]
            if len(kept):
                weights = (rate * self.weights[kept])[:, None].to(x.device, dtype)
                ends = first[kept].to(x.device), second[kept].to(x.device)
                found.append(Matching(*ends, weights))
        return found


def max_degree(topology: Topology) -> Mixing:
    """Weight all edges by ``1 / (largest degree + 1)``."""
    _require_topology(topology)
    largest = int(topology.degrees().max())
    return _constant(topology, 1.0 / (largest + 1))


def metropolis(topology: Topology) -> Mixing:
    """Use Metropolis weights, ``1 / (1 + larger degree of the two endpoints)``."""
    _require_topology(topology)
    degrees = topology.degrees()
    first, second = topology.ends()
    larger = torch.maximum(degrees[first], degrees[second])
    return Mixing(topology, 1.0 / (1.0 + larger.to(torch.float64)))


def best_constant(topology: Topology) -> Mixing:
    """Weight all edges by the constant that minimizes rho, ``2 / (l_max + l_2)``."""
    _require_topology(topology)
    if topology.num_nodes == 1:
        return _constant(topology, 0.0)
    eigenvalues = torch.linalg.eigvalsh(topology.laplacian())
    return _constant(topology, 2.0 / float(eigenvalues[-1] + eigenvalues[1]))


def fastest(topology: Topology) -> Mixing:
    """Find the weights that minimize rho, by solving a semidefinite program.

    Requires cvxpy, which the extra ``fdla`` installs. Some weights may be negative. On
    edge-transitive graphs, `best_constant` returns the same weights.

    Raises
    ------
    MissingPackageError
        If cvxpy is not installed; `best_constant` and `metropolis` do not need it.
    SettingError
        If the solver finds no solution.
    """
    _require_topology(topology)
    n, edges = topology.num_nodes, topology.edges
    if not edges:
        return _constant(topology, 0.0)
    cvxpy = extras.load("cvxpy", "fdla", "mixing: a search for the fastest weights")
    incidence = torch.zeros(n, len(edges), dtype=torch.float64, device="cpu")
    columns = torch.arange(len(edges), device="cpu")
    first, second = topology.ends()
    incidence[first, columns], incidence[second, columns] = 1.0, -1.0
    b = incidence.numpy()
    weights: Any = cvxpy.Variable(len(edges))
    distance = torch.eye(n, dtype=torch.float64, device="cpu") - 1.0 / n
    deviation = distance.numpy() - b @ cvxpy.diag(weights) @ b.T
    problem = cvxpy.Problem(cvxpy.Minimize(cvxpy.sigma_max(deviation)))
    try:
        problem.solve()
    except cvxpy.SolverError as error:
        msg = f"mixing: the solver failed, {error}; use best_constant weights"
        raise SettingError(msg) from None
    if weights.value is None:
        msg = f"mixing: the solver ended with status {problem.status!r}"
        raise SettingError(msg)
    return Mixing(topology, torch.from_numpy(weights.value.copy()))


def _require_topology(topology: object) -> None:
    require_kind("mixing", topology, Topology, "cycle(4) or from_networkx(graph)")


def _constant(topology: Topology, weight: float) -> Mixing:
    edges = (len(topology.edges),)
    weights = torch.full(edges, weight, dtype=torch.float64, device="cpu")
    return Mixing(topology, weights)


#: Functions that compute mixing weights, by name.
RULES = {
    "max_degree": max_degree,
    "metropolis": metropolis,
    "best_constant": best_constant,
    "fastest": fastest,
}
