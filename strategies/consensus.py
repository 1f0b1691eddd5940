"""`Consensus`: decentralized training by averaging with neighbors in a graph."""

from collections.abc import Sequence
from logging import INFO, WARNING
from pathlib import Path

from torch import Tensor

from fl_lowrank.errors import SettingError, require_kind
from fl_lowrank.flower.internals import log
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.parsing import values
from fl_lowrank.parsing.patterns import check_names
from fl_lowrank.research.consensus import (
    Averaging,
    Flows,
    Rows,
    Tracking,
    connects,
    contractive,
    due,
    periods_of,
    tune_gamma,
)
from fl_lowrank.research.mixing.weights import Mixing, metropolis
from fl_lowrank.types import Compressor

from .decentralised.base import Decentralised

#: Eigenvalues have rounding errors, so a computed rho above this may really be 1.
_LARGEST_RHO = 1.0 - 1e-12


class Consensus(Decentralised):
    """Decentralized SGD: local training with periodic averaging between neighbors.

    >>> from fl_lowrank import mixing, topology
    >>> strategy = Consensus(mixing.metropolis(topology.cycle(4)), periods=5)

    The ClientApp needs ``mods=[ConsensusMod()]``. An edge mixes in a round only if both
    of its endpoints are due, which preserves the average of the models. Nodes of
    different speeds can have different periods; each node's share of the data should
    then be proportional to its speed.

    Flower has no node-to-node links, so the server relays the messages. It holds the
    public copy of each node's model, which its neighbors use: the server computes no
    global model, but it can read these copies. ``relay.edges`` counts bytes as if the
    nodes had direct links. The actual Flower messages are larger, because corrections
    are sent to the nodes in float64.

    Based on algorithms 1 and 2 of S. Tikhonkov, "Research and Application of Consensus
    Algorithms for Distributed Training of Neural Networks" (thesis, St Petersburg State
    University, 2021, in Russian). There, one endpoint of an edge may mix without the
    other, which shifts the average. For the compressed variant, see
    `fl_lowrank.research.consensus.Choco`.

    Parameters
    ----------
    mixing : Mixing
        The communication graph and its mixing weights.
    periods : int or sequence of int
        Number of rounds between two mixings: one value for all nodes, or one per node.
    compressor : str or Compressor, optional
        A compressor or rules, applied to the difference between a node's model and its
        public copy. Unbiased compressors are scaled down to make them contractive. By
        default, nodes send their models uncompressed.
    gamma : float, optional
        Consensus step size when a compressor is used. By default it is tuned on random
        vectors before training.
    train_periods, evaluate_every, exact, seed, node_timeout, checkpoint
        See `fl_lowrank.strategies.decentralised.base.Decentralised`.

    Raises
    ------
    SpecError, SettingError
        If a setting is invalid, or ``mixing.rho`` is not below 1. ``start`` raises them
        if a setting does not match the model, or no gamma is stable.
    """

    def __init__(
        self,
        mixing: Mixing,
        periods: int | Sequence[int] = 1,
        compressor: str | Compressor | None = None,
        gamma: float | None = None,
        *,
        train_periods: int | Sequence[int] = 1,
        evaluate_every: int = 0,
        exact: str | Sequence[str] = (),
        seed: int = 0,
        node_timeout: float = 600.0,
        checkpoint: str | Path | None = None,
    ) -> None:
        require_kind("Consensus", mixing, Mixing, "metropolis(topology.cycle(4))")
        if not mixing.rho < _LARGEST_RHO:
            msg = (
                f"Consensus: with these weights rho is {mixing.rho:.6g} and must be "
                "below 1, or the nodes never reach consensus; use metropolis, "
                "best_constant or fastest weights"
            )
            raise SettingError(msg)
        super().__init__(
            mixing.topology,
            train_periods=train_periods,
            evaluate_every=evaluate_every,
            exact=exact,
            seed=seed,
            node_timeout=node_timeout,
            checkpoint=checkpoint,
        )
        self.mixing = mixing
        self.periods = periods_of(self.name, mixing.topology, periods)
        if compressor is None or values.is_none(compressor):
            self.compressor = None
        else:
            self.compressor = ModelCodec(compressor)
        gamma = values.parse_optional(values.parse_float, self.name, "gamma", gamma)
        self.gamma = gamma
        if gamma is not None and (self.compressor is None or not 0.0 < gamma <= 1.0):
            msg = (
                "Consensus: expected gamma in (0, 1] and a compressor, found gamma "
                f"{gamma} and compressor {compressor!r}; omit gamma to tune it "
                "automatically"
            )
            raise SettingError(msg)
        #: The step size in use; tuned at each start unless ``gamma`` is given.
        self.tuned_gamma = gamma
        self._codec = super().codec()

    def summary(self) -> None:
        """Log the graph and the compressor; warn if some nodes stop mixing."""
        n, edges = self.topology.num_nodes, len(self.topology.edges)
        text = "\t├──> Consensus: %s nodes, %s edges, rho %.4f"
        log(INFO, text, n, edges, self.mixing.rho)
        text = "\t├──> Messages: %s, gamma %s"
        gamma = 1.0 if self.compressor is None else self.tuned_gamma
        log(INFO, text, self._codec, gamma)
        if not connects(self.topology, self.periods, self._last_round):
            text = (
                "Consensus: some nodes do not mix again in %s rounds with the "
                "periods %s; use shorter periods, or periods that divide each other"
            )
            log(WARNING, text, self._last_round, sorted(set(self.periods)))

    def flows(self, rows: Rows) -> Flows:
        """Return the mixing rule for exact or compressed consensus."""
        # Metropolis weights are never negative, so variances stay positive.
        statistics = metropolis(self.topology)
        if self.compressor is None:
            return Averaging(self.mixing, statistics)
        check_names(rows.whole, rules={"compressor": self.compressor})
        codec = contractive(self.compressor, rows.parameters)
        self._codec = str(codec)
        gamma = self.gamma
        if gamma is None:
            text = (
                "Consensus: tuning the step size gamma for %s, which may take a "
                "minute; pass gamma=... to skip this next time"
            )
            log(INFO, text, codec)
            source = self.draws.child("tuning")
            gamma = tune_gamma(self.mixing, codec, rows.parameters, source).gamma
        self.tuned_gamma = gamma
        return Tracking(self.mixing, statistics, gamma)

    def codec(self) -> str:
        """See `Decentralised.codec`."""
        return self._codec

    def edges_at(self, step: int) -> Tensor:
        """Return the edges whose endpoints are both due."""
        return due(self.topology, step, self.periods).nonzero().reshape(-1)
