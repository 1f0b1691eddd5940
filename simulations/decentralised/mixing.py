"""Mix all clients' models in one process, along the edges that a strategy selects."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fl_lowrank import rng
from fl_lowrank.errors import CompressionError
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.research.consensus import Choco, Rows, contractive, tune_gamma
from fl_lowrank.research.consensus.choco import rows_as_tensors
from fl_lowrank.research.mixing.weights import RULES
from fl_lowrank.research.topology import Topology
from fl_lowrank.strategies import Consensus, Gossip

from ..errors import SimulationError
from .client_models import ClientModels
from .settings import DecentralisedSettings


@dataclass(frozen=True)
class Sent:
    """Messages and bytes per edge, both directions: int64 tensors of shape (edges,)."""

    messages: Tensor
    bytes: Tensor


class Mixer:
    """Mixes the models of all clients as a strategy does over a network.

    Attributes
    ----------
    strategy : Consensus | Gossip
        Selects the edges that mix at each step.
    mixing : Mixing
        The graph and its weights.
    message_bytes : int
        Size of one client's uncompressed model.
    gamma : float
        Consensus step size of CHOCO-Gossip; 1 without compression.
    gamma_rates : dict[float, float]
        Convergence rate of each step size tried in tuning; empty if gamma was given.
    """

    def __init__(
        self,
        settings: DecentralisedSettings,
        topology: Topology,
        clients: ClientModels,
        train_periods: Sequence[int],
    ) -> None:
        self.mixing = RULES[settings.weights](topology)
        self.gamma = 1.0
        self.gamma_rates: dict[float, float] = {}
        self._clients = clients
        sent = rows_as_tensors(clients.parameters[0], clients.layout)
        self._statistics_bytes = 0
        if clients.statistics.shape[1]:
            statistics = {"statistics": clients.statistics[0]}
            self._statistics_bytes = _exact_bytes(statistics)
            sent |= statistics
        self.message_bytes = _exact_bytes(sent)
        try:
            self._choco = self._build_choco(settings)
            self.strategy = self._strategy(settings, train_periods)
            rows = Rows(layout_of(clients.model.state_dict()))
            self._flows = self.strategy.flows(rows)
        except CompressionError as error:
            raise SimulationError(str(error)) from error
        if self._choco is not None:
            self._state = self._choco.init(clients.parameters)

    def mix(self, step: int) -> Sent:
        """Mix all clients at a step, counted from 0."""
        edges = self.strategy.edges_at(step)
        clients, topology = self._clients, self.mixing.topology
        if self._choco is None:
            clients.mix_all(self._flows, edges)
            messages = 2 * torch.bincount(edges, minlength=len(topology.edges))
            return Sent(messages, messages * self.message_bytes)
        active = torch.zeros(len(topology.edges), dtype=torch.bool)
        active[edges] = True
        clients.parameters, self._state, sizes = self._choco.step(
            clients.parameters, self._state, self.strategy.draws.child(step), active
        )
        clients.mix_statistics(self._flows, edges)
        # A message goes to all neighbours, even over inactive edges, so that each keeps
        # an up-to-date public copy of the sender's model.
        first, second = topology.ends()
        sent = (sizes > 0).long()
        sizes = sizes + sent * self._statistics_bytes
        return Sent(sent[first] + sent[second], sizes[first] + sizes[second])

    def _build_choco(self, settings: DecentralisedSettings) -> Choco | None:
        """Create the CHOCO-Gossip mixer if a compressor is set, and tune its gamma."""
        if settings.compressor == "none":
            return None
        layout = self._clients.layout
        codec = contractive(ModelCodec(settings.compressor), layout)
        self.gamma = settings.gamma
        if not self.gamma:
            draws = rng.stream(settings.seed, "mixing").child("tuning")
            device = self._clients.parameters.device
            tuned = tune_gamma(self.mixing, codec, layout, draws, device=device)
            self.gamma, self.gamma_rates = tuned.gamma, tuned.rates
        return Choco(self.mixing, codec, layout, self.gamma)

    def _strategy(
        self, settings: DecentralisedSettings, train_periods: Sequence[int]
    ) -> Consensus | Gossip:
        topology = self.mixing.topology
        if settings.method == "gossip":
            return Gossip(
                topology,
                settings.gossip_edges,
                matching=settings.gossip_draw == "matching",
                period=settings.mix_every,
                train_periods=train_periods,
                seed=settings.seed,
            )
        return Consensus(
            self.mixing,
            settings.periods_to_mix(topology.num_nodes),
            None if self._choco is None else settings.compressor,
            None if self._choco is None else self.gamma,
            train_periods=train_periods,
            seed=settings.seed,
        )


def _exact_bytes(tensors: dict[str, Tensor]) -> int:
    """Return the size of tensors like these once training has made them dense."""
    # Initial values may be zero or equal, and then take less space when encoded.
    generator = torch.Generator().manual_seed(0)
    full = {
        name: torch.randn(x.shape, generator=generator, dtype=x.dtype)
        for name, x in tensors.items()
    }
    data, _ = ModelCodec("identity()").encode(full, {}, rng.stream(0))
    return len(data)
