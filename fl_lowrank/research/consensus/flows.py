"""Mixing rules, which compute each vertex's correction from the public copies.

A correction, called a *flow* in the code, is the change that mixing makes to a vertex's
model. An edge transfers ``f_ij = gamma w_ij (h_j - h_i)`` from j to i, where h are the
public copies. The corrections of a round sum to zero, up to float64 rounding, so
delivering one late does not shift the average.
"""

from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from ...numerics.entries import require_real
from ..mixing.edge_exchange import average_pairs
from ..mixing.weights import Mixing
from ..topology import Topology


class Flows(Protocol):
    """Interface of a mixing rule, such as `Averaging`."""

    @property
    def topology(self) -> Topology:
        """The graph."""
        ...

    @property
    def tracks(self) -> bool:
        """Whether vertices send differences from their public copies, not models."""
        ...

    def of(self, public: Tensor, num_parameters: int, edges: Tensor) -> Tensor:
        """Return the correction of every vertex.

        Parameters
        ----------
        public : Tensor
            Public copies, shape (n, d): parameters, followed by normalization
            statistics.
        num_parameters : int
            Number of parameters among the d entries.
        edges : Tensor
            Indices into ``topology.edges``, int64, in mixing order.

        Returns
        -------
        Tensor
            float64, shape (n, d).
        """
        ...


@dataclass(frozen=True)
class Averaging:
    """Gossip averaging of uncompressed models, along all given edges at once.

    Attributes
    ----------
    mixing, statistics_mixing : Mixing
        Weights for parameters and for statistics; the latter should be non-negative.
    """

    mixing: Mixing
    statistics_mixing: Mixing
    tracks = False

    @property
    def topology(self) -> Topology:
        """The graph."""
        return self.mixing.topology

    def of(self, public: Tensor, num_parameters: int, edges: Tensor) -> Tensor:
        """See `Flows.of`."""
        return _simultaneous_flows(self, 1.0, public, num_parameters, edges)


@dataclass(frozen=True)
class Tracking:
    """CHOCO mixing, in which compressed differences update the public copies.

    Attributes
    ----------
    mixing, statistics_mixing : Mixing
        As for `Averaging`; statistics are sent and mixed without compression.
    gamma : float
        Step size, see `choco.Choco`.
    """

    mixing: Mixing
    statistics_mixing: Mixing
    gamma: float
    tracks = True

    @property
    def topology(self) -> Topology:
        """The graph."""
        return self.mixing.topology

    def of(self, public: Tensor, num_parameters: int, edges: Tensor) -> Tensor:
        """See `Flows.of`."""
        return _simultaneous_flows(self, self.gamma, public, num_parameters, edges)


@dataclass(frozen=True)
class Pairs:
    """Pairwise gossip: average the two endpoints of each edge, sequentially."""

    topology: Topology
    tracks = False

    def of(self, public: Tensor, num_parameters: int, edges: Tensor) -> Tensor:
        """See `Flows.of`."""
        del num_parameters
        require_real("Pairs", public.dtype)
        flows = torch.zeros_like(public, dtype=torch.float64)
        if len(edges):  # compute only for the endpoints of these edges
            ends = torch.cat([ends[edges] for ends in self.topology.ends()])
            here = self.topology.vertices_at(edges)
            first, second = torch.searchsorted(here, ends).chunk(2)
            here = here.to(public.device)
            known = public[here].double()
            flows[here] = average_pairs(known, first, second) - known
        return flows


def _simultaneous_flows(
    rule: Averaging | Tracking,
    gamma: float,
    public: Tensor,
    num_parameters: int,
    edges: Tensor,
) -> Tensor:
    active = torch.zeros(len(rule.topology.edges), dtype=torch.bool)
    active[edges] = True
    if num_parameters == public.shape[1]:  # no statistics: saves a copy
        return rule.mixing.flow(public, active, gamma)
    parameters, statistics = public.tensor_split([num_parameters], dim=1)
    parts = (
        rule.mixing.flow(parameters, active, gamma),
        rule.statistics_mixing.flow(statistics, active),
    )
    return torch.cat(parts, dim=1)
