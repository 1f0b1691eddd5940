"""`Gossip`: decentralized training by pairwise averaging over random edges."""

from collections.abc import Sequence
from logging import INFO
from pathlib import Path

import torch
from torch import Tensor

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.internals import log
from fl_lowrank.parsing import values
from fl_lowrank.research.consensus import Flows, Pairs, Rows, draw_edges, draw_matching
from fl_lowrank.research.topology import Topology

from .decentralised.base import Decentralised


class Gossip(Decentralised):
    """Randomized gossip: local training with periodic averaging over random edges.

    >>> from fl_lowrank import topology
    >>> strategy = Gossip(topology.torus(6, 6), num_edges=4)

    The ClientApp needs ``mods=[ConsensusMod()]``. As with `Consensus`, the server
    relays the messages and counts their bytes.

    Based on algorithm 3 of S. Tikhonkov, "Research and Application of Consensus
    Algorithms for Distributed Training of Neural Networks" (thesis, St Petersburg State
    University, 2021, in Russian). Both endpoints of an edge take the average, as
    described in the text of the thesis.

    Parameters
    ----------
    topology : Topology
        The communication graph.
    num_edges : int
        Number of edges sampled for each mixing.
    matching : bool
        Sample edges that share no endpoint, as many as possible up to ``num_edges``. By
        default, edges are sampled with replacement and averaged sequentially.
    period : int
        Number of rounds between two mixings.
    train_periods, evaluate_every, exact, seed, node_timeout, checkpoint
        See `fl_lowrank.strategies.decentralised.base.Decentralised`.

    Raises
    ------
    SettingError
        If ``num_edges`` or a period is below 1, or the graph has no edges.
    """

    def __init__(
        self,
        topology: Topology,
        num_edges: int = 1,
        *,
        matching: bool = False,
        period: int = 1,
        train_periods: int | Sequence[int] = 1,
        evaluate_every: int = 0,
        exact: str | Sequence[str] = (),
        seed: int = 0,
        node_timeout: float = 600.0,
        checkpoint: str | Path | None = None,
    ) -> None:
        super().__init__(
            topology,
            train_periods=train_periods,
            evaluate_every=evaluate_every,
            exact=exact,
            seed=seed,
            node_timeout=node_timeout,
            checkpoint=checkpoint,
        )
        if not topology.edges:
            msg = (
                "Gossip: expected a graph with edges, found none; use at least two "
                "nodes"
            )
            raise SettingError(msg)
        self.num_edges = self.whole("num_edges", num_edges)
        self.matching = values.parse_bool(self.name, "matching", matching)
        self.period = self.whole("period", period)

    def summary(self) -> None:
        """Log the graph, and how edges are sampled."""
        n, edges = self.topology.num_nodes, len(self.topology.edges)
        how = "as a matching" if self.matching else "one after the other"
        text = "\t├──> Gossip: %s nodes, %s of %s edges every %s rounds, %s"
        log(INFO, text, n, self.num_edges, edges, self.period, how)

    def flows(self, rows: Rows) -> Flows:
        """Return the rule that averages the two endpoints of each edge."""
        del rows
        return Pairs(self.topology)

    def edges_at(self, step: int) -> Tensor:
        """Sample the edges of a step; steps between two mixings have none."""
        if step % self.period:
            return torch.zeros(0, dtype=torch.int64)
        draw = draw_matching if self.matching else draw_edges
        return draw(self.topology, self.num_edges, self.draws.child(step))
