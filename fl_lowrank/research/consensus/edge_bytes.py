"""Per-edge communication cost, counted as if neighbors had direct links."""

from dataclasses import dataclass, field

import torch
from torch import Tensor

from ..topology import Topology


@dataclass
class EdgeBytes:
    """Counters of the messages and bytes that vertices send to their neighbors.

    Attributes
    ----------
    topology : Topology
        The graph.
    messages, bytes : Tensor
        Totals for each edge, both directions together, int64, shape (edges,).
    """

    topology: Topology
    messages: Tensor = field(init=False)
    bytes: Tensor = field(init=False)

    def __post_init__(self) -> None:
        self.messages = torch.zeros(len(self.topology.edges), dtype=torch.int64)
        self.bytes = torch.zeros_like(self.messages)

    def add(self, vertex: int, num_bytes: int, edges: Tensor) -> None:
        """Count a message that a vertex sends over each of its edges in ``edges``.

        Parameters
        ----------
        vertex : int
            The sender.
        num_bytes : int
            Size of the message.
        edges : Tensor
            Indices into ``topology.edges``; a repeated edge is counted repeatedly.
        """
        first, second = (ends[edges] for ends in self.topology.ends())
        own = edges[(first == vertex) | (second == vertex)]
        counts = torch.bincount(own, minlength=len(self.messages))
        self.messages += counts
        self.bytes += num_bytes * counts

    def totals(self) -> dict[str, int | float]:
        """Return the totals, and the mean and maximum bytes per edge."""
        total = int(self.bytes.sum())
        return {
            "messages": int(self.messages.sum()),
            "bytes": total,
            "bytes_per_edge": total / max(len(self.bytes), 1),
            "bytes_per_edge_most": max(self.bytes.tolist(), default=0),
        }
