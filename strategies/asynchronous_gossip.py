"""`AsynchronousGossip`: each node trains and contacts a neighbor at its own pace."""

import math
from collections.abc import Iterable, Mapping, Sequence
from logging import INFO
from pathlib import Path
from typing import Any

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from torch import Tensor

from fl_lowrank.errors import SettingError
from fl_lowrank.flower.internals import log
from fl_lowrank.parsing import values
from fl_lowrank.parsing.names import split_names
from fl_lowrank.research.consensus import Flows, Pairs, Rows, Tick, draw_tick
from fl_lowrank.research.topology import Topology

from .decentralised.base import Decentralised


class AsynchronousGossip(Decentralised):
    """Asynchronous gossip (AD-PSGD), in which nodes do not wait for each other.

    >>> from fl_lowrank import topology
    >>> strategy = AsynchronousGossip(topology.cycle(4), speeds=[1.0, 1.0, 2.0, 4.0])

    When a node's clock ticks, the node takes a local step and contacts a random
    neighbor. The two average their models, and all other nodes are unaffected. The
    clocks are simulated Poisson processes. Each event is one Flower round with messages
    to two nodes, and its metric ``time`` is the simulated time of the event. The
    strategy is intended for the loopback grid, because over a network each event would
    cost a round trip.

    S. Boyd, A. Ghosh, B. Prabhakar, D. Shah, "Randomized Gossip Algorithms", IEEE
    Transactions on Information Theory 52, 2006 (the asynchronous time model); X. Lian,
    W. Zhang, C. Zhang, J. Liu, "Asynchronous Decentralized Parallel Stochastic Gradient
    Descent", ICML 2018, arXiv 1710.06952: algorithm 1. Unlike in that paper, a node
    computes its step at the tick, from its latest model instead of a stale one.

    Parameters
    ----------
    topology : Topology
        The communication graph.
    speeds : sequence of float, optional
        Expected number of local steps of each node per unit of time; 1 by default.
    evaluate_every, exact, seed, node_timeout, checkpoint
        See `fl_lowrank.strategies.decentralised.base.Decentralised`.

    Raises
    ------
    SettingError
        If there is not one positive speed per node, or the graph has no edges.
    """

    def __init__(
        self,
        topology: Topology,
        speeds: str | Sequence[float] | None = None,
        *,
        evaluate_every: int = 0,
        exact: str | Sequence[str] = (),
        seed: int = 0,
        node_timeout: float = 600.0,
        checkpoint: str | Path | None = None,
    ) -> None:
        super().__init__(
            topology,
            evaluate_every=evaluate_every,
            exact=exact,
            seed=seed,
            node_timeout=node_timeout,
            checkpoint=checkpoint,
        )
        n = topology.num_nodes
        given_speeds: Sequence[str | float]
        if isinstance(speeds, str):
            given_speeds = split_names(speeds)
        else:
            given_speeds = speeds or [1.0] * n
        self.speeds = tuple(
            values.parse_float(self.name, "speeds", speed) for speed in given_speeds
        )
        usable = all(0.0 < speed < math.inf for speed in self.speeds)
        if len(self.speeds) != n or not usable or n < 2:
            msg = (
                f"AsynchronousGossip: expected at least 2 nodes and {n} speeds above "
                f"0, one per node, found {list(self.speeds)}"
            )
            raise SettingError(msg)
        self._ticks = [0] * n
        self._time = 0.0

    def summary(self) -> None:
        """Log the size of the graph, and the total speed of all nodes."""
        n, edges = self.topology.num_nodes, len(self.topology.edges)
        text = "\t├──> AsynchronousGossip: %s nodes, %s edges, total speed %s"
        log(INFO, text, n, edges, sum(self.speeds))

    def flows(self, rows: Rows) -> Flows:
        """Return the rule that averages both endpoints, and reset all clocks."""
        del rows
        self._ticks = [0] * self.topology.num_nodes
        self._time = 0.0
        return Pairs(self.topology)

    def clock(self) -> dict[str, Any]:
        """See `Decentralised.clock`; adds the state of all clocks."""
        return super().clock() | {"ticks": self._ticks, "time": self._time}

    def restore_clock(self, clock: Mapping[str, Any]) -> None:
        """See `Decentralised.restore_clock`."""
        super().restore_clock(clock)
        self._ticks, self._time = clock["ticks"], clock["time"]

    def tick_at(self, step: int) -> Tick:
        """Sample the event of a step; steps are counted from 0."""
        return draw_tick(self.topology, self.speeds, self.draws.child(step))

    def edges_at(self, step: int) -> Tensor:
        """Return the single edge of the step's event."""
        return torch.tensor([self.tick_at(step).edge])

    def steps_due(self, vertex: int, round_: int) -> tuple[int, int]:
        """Assign one local step to the node whose clock ticked, and none to others."""
        num_steps = 1 if vertex == self.tick_at(round_ - 1).vertex else 0
        return self._ticks[vertex], num_steps

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Request the models of both endpoints of the event's edge."""
        messages = super().configure_train(server_round, arrays, config, grid)
        tick = self.tick_at(server_round - 1)
        self._ticks[tick.vertex] += 1
        self._time += tick.wait
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[None, MetricRecord]:
        """Average the models of both endpoints."""
        _, metrics = super().aggregate_train(server_round, replies)
        metrics.setdefault("time", self._time)
        return None, metrics
