"""CHOCO-Gossip: consensus with compressed messages.

Each vertex i has a public copy h_i, which its neighbors also hold. One step is::

    q_i = C(x_i - h_i)                         sent to all neighbors
    h_i <- h_i + q_i                           at i and at its neighbors
    x_i <- x_i + gamma sum_j w_ij (h_j - h_i)  preserves the mean of x for any C

References
----------
A. Koloskova, S. Stich, M. Jaggi, "Decentralized Stochastic Optimization and Gossip
Algorithms with Compressed Communication", ICML 2019, arXiv 1902.00340: algorithms 1
(CHOCO-Gossip) and 2 (CHOCO-SGD).

Differences from the paper: the public copies start from the shared initial parameters
instead of zero. A vertex stores each neighbor's copy instead of their weighted sum, so
that a step can skip edges (in float32, the sum also let the mean drift by 6e-5 in 10^4
steps). The rounding residual of x is stored; see `rounding_residual`.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from ...compressors import BySize, Flat, Shrunk
from ...errors import SettingError
from ...model.codec import ModelCodec
from ...parsing.rules import Rule
from ...rng import Rng
from ...types import Compressor, Contractive, Exact, State, Unbiased
from ...wire.payloads import Layout, layout_of
from ..mixing.weights import Mixing
from . import rounding_residual as rest


@dataclass(frozen=True, eq=False)
class ChocoState:
    """Public copies, compressor states and rounding residuals of all vertices.

    Attributes
    ----------
    public : Tensor
        The public copies h, shape (n, d), like x.
    memories : tuple of State
        State of each vertex's compressor.
    rest : Tensor
        Rounding residual of x, shape (n, d); the mean of ``x + rest`` is preserved.
    """

    public: Tensor
    memories: tuple[State, ...]
    rest: Tensor


@dataclass(frozen=True, eq=False)
class Choco:
    """CHOCO-Gossip, simulated for all vertices of a graph in one process.

    Communication cost: a vertex that mixes sends its message over all of its edges,
    including inactive ones, so that all neighbors hold the same public copy.

    Attributes
    ----------
    mixing : Mixing
        The graph and its weights.
    codec : ModelCodec
        Compresses the messages; see `contractive`.
    layout : Layout
        The tensors that make up a row of x, in order; d entries in total.
    gamma : float
        Step size towards the neighbors' public copies; see `tune_gamma`.
    """

    mixing: Mixing
    codec: ModelCodec
    layout: Layout
    gamma: float

    def init(self, x: Tensor) -> ChocoState:
        """Return the initial state; the rows of x must be equal, and known to all."""
        memory = self.codec.init(self.layout)
        nothing = torch.zeros_like(x, dtype=rest.DTYPE)
        return ChocoState(x.clone(), (memory,) * len(x), nothing)

    def step(
        self, x: Tensor, state: ChocoState, rng: Rng, active: Tensor | None = None
    ) -> tuple[Tensor, ChocoState, Tensor]:
        """Send, receive and mix once.

        Parameters
        ----------
        x : Tensor
            Parameters, shape (n, d); they may have been trained since the last step.
        state : ChocoState
            From `init` or the last step.
        rng : Rng
            Random stream for this step; each vertex uses a child stream.
        active : Tensor, optional
            Booleans, shape (edges,): the edges that mix; all by default. Vertices
            without an active edge send nothing.

        Returns
        -------
        tuple of Tensor, ChocoState and Tensor
            The new x, the new state, and the size in bytes of each vertex's message
            (int64, shape (n,)).
        """
        first, second = self.mixing.topology.ends()
        ends = torch.cat((first, second))
        if active is not None:
            ends = ends[active.cpu().repeat(2)]
        public, memories = state.public.clone(), list(state.memories)
        sizes = torch.zeros(len(x), dtype=torch.int64)
        senders = sorted(set(ends.tolist()))
        for i in senders:
            update = rows_as_tensors(x[i] - public[i], self.layout)
            data, memories[i] = self.codec.encode(update, memories[i], rng.child(i))
            sizes[i] = len(data)
            received = ModelCodec.decode(data, layout_of(update))
            public[i] += torch.cat([q.reshape(-1) for q in received.values()]).to(x)
        mixed, kept = x.clone(), state.rest.clone()
        rest.add_corrections(
            mixed,
            kept,
            lambda part: self.mixing.flow(public[:, part], active, self.gamma),
            torch.tensor(senders, dtype=torch.int64),
        )
        return mixed, ChocoState(public, tuple(memories), kept), sizes


def rows_as_tensors(row: Tensor, layout: Layout) -> dict[str, Tensor]:
    """Split a flat vector into views with the names and shapes of a layout."""
    parts = torch.split(row, [t.numel for t in layout.values()])
    return {
        name: part.view(tensor.shape)
        for (name, tensor), part in zip(layout.items(), parts, strict=True)
    }


def contractive(codec: ModelCodec, layout: Layout) -> ModelCodec:
    """Make a codec contractive, by wrapping its unbiased compressors in `Shrunk`.

    Raises
    ------
    SettingError
        If a compressor has no error guarantee for its tensors.
    """
    unbiased = set()
    for group in codec.groups(layout):
        used = group.compressor
        if isinstance(used, BySize):
            used = used.choose(group.layout.shape)
        found = used.guarantee(group.layout.shape)
        if isinstance(found, Unbiased):
            unbiased.add(used)
        elif not isinstance(found, Exact | Contractive):
            msg = (
                "CHOCO: expected a contractive or an unbiased compressor for "
                f"{group.names[0]!r}, found {group.compressor} with {found}; without "
                "an error bound, the clients' models may drift apart"
            )
            raise SettingError(msg)

    def fitted(compressor: Compressor) -> Compressor:
        if isinstance(compressor, BySize):
            small, large = fitted(compressor.small), fitted(compressor.large)
            return BySize(threshold=compressor.threshold, small=small, large=large)
        return _wrap_in_shrunk(compressor) if compressor in unbiased else compressor

    if isinstance(codec.rules, Compressor):
        return ModelCodec(fitted(codec.rules))
    rules = [Rule(rule.pattern, fitted(rule.compressor)) for rule in codec.rules]
    return ModelCodec("; ".join(map(str, rules)))


def _wrap_in_shrunk(compressor: Compressor) -> Compressor:
    # Wrap inside flat(): a Shrunk around it would prevent concatenating the tensors.
    if isinstance(compressor, Flat):
        return Flat(inner=Shrunk(compressor.inner))
    return Shrunk(compressor)
