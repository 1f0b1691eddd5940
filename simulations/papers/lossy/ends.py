"""The base class of the rules for committing EF21's state on client and server."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.feedback import EF21, Tensors
from fl_lowrank.tools.testing import Fault
from fl_lowrank.types import State

#: Error feedback works on named tensors; here there is only one.
VECTOR = "x"


@dataclass(frozen=True)
class Saved:
    """A client's state on disk, which survives a restart.

    `memory` is the error-feedback state, and `state` the compressor's state. `epoch` is
    the state generation and `base` the ID of the last committed update; both are 0 for
    an empty state. `pending` holds the ID and the decoded vector of an update that the
    server has not yet acknowledged.
    """

    memory: Tensors
    state: State
    generation: int = 0
    base: int = 0
    pending: tuple[int, Tensors] | None = None


@dataclass
class CommitRule(ABC):
    """The error-feedback state of all clients, and its sum on the server.

    Each client compresses one vector of length `dimension`. `seed` seeds the
    compressor's randomness.
    """

    feedback: EF21
    compressor: fll.Compressor
    num_clients: int
    dimension: int
    seed: int = 0
    saved: list[Saved] = field(init=False)

    def __post_init__(self) -> None:
        self.saved = [self._empty() for _ in range(self.num_clients)]

    def exchange(
        self,
        number: int,
        gradients: Tensor,
        asked: Iterable[int],
        faults: Sequence[Fault],
    ) -> Tensor | None:
        """Run one round, and return the server's estimate of the mean gradient.

        The result is None if no update arrived. Otherwise it is the mean of all known
        clients' states, as in the paper; ``Compressed`` additionally scales the step by
        the fraction of those clients that participated. Delayed and duplicated messages
        count as one delivery. State loss affects a client whether or not it is sampled.
        """
        for i, fault in enumerate(faults):
            if fault.lose_memory:
                self.saved[i] = self._empty()
        return self._exchange(number, gradients, asked, faults)

    @abstractmethod
    def _exchange(
        self,
        number: int,
        gradients: Tensor,
        asked: Iterable[int],
        faults: Sequence[Fault],
    ) -> Tensor | None:
        """Run the round, after any state loss has been applied."""

    def _empty(self) -> Saved:
        zero = torch.zeros(self.dimension, dtype=torch.float64)
        return Saved(
            self.feedback.init({VECTOR: zero}), self.compressor.init(zero.shape)
        )

    def _compress_gradient(
        self, number: int, client: int, saved: Saved, gradient: Tensor
    ) -> tuple[Saved, Tensors]:
        """Compress a gradient; return the client's new state and the decoded vector."""
        memory, to_send = self.feedback.prepare(saved.memory, {VECTOR: gradient})
        rng = fll.rng.stream(self.seed, client, number)
        payload, state = self.compressor.encode(to_send[VECTOR], saved.state, rng)
        in_flight = replace(saved, memory=memory, state=state)
        return in_flight, {VECTOR: fll.decode(payload)}

    def _mean(self, total: Tensors, arrived: Tensor, num_members: int) -> Tensor:
        estimate = self.feedback.estimate(
            total, {VECTOR: arrived}, num_members, num_members
        )
        return estimate[VECTOR]


def replies(fault: Fault) -> bool:
    """Return whether a client that received the request gets its reply through."""
    return bool(fault.reply) and fault.crash != "before_save"
