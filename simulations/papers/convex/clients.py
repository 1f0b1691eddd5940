"""Distributed gradient descent in which clients send compressed gradients."""

from collections.abc import Callable, Iterator

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.feedback import Feedback
from fl_lowrank.types import State
from fl_lowrank.wire.payloads import data_size

from .quadratics import Problem

#: Returns the model update of a round, or None for no update. The arguments are the
#: round number (from 0), the model, and all clients' gradients at the model.
type UpdateRule = Callable[[int, Tensor, Tensor], Tensor | None]

#: Error feedback works on named tensors; one tensor holds all clients' vectors.
_VECTOR = "x"
_SIZED_ROUNDS = 10  # bytes are counted in every tenth round


def iterates(
    problem: Problem, turn: UpdateRule, num_rounds: int
) -> Iterator[tuple[Tensor, Tensor]]:
    """Run gradient descent from 0 in float64; yield each iterate and its gradients."""
    x = torch.zeros(problem.dimension, dtype=torch.float64)
    for number in range(num_rounds + 1):
        gradients = problem.gradients(x)
        yield x, gradients
        if number < num_rounds:
            move = turn(number, x, gradients)
            x = x if move is None else x + move


class Clients:
    """The clients of a run with full participation and no message loss.

    Unset parameters of the error-feedback method are derived from the compressor's
    guarantee. Vectors are compressed in `dtype`.
    """

    def __init__(
        self,
        problem: Problem,
        feedback: Feedback,
        compressor: fll.Compressor,
        *,
        seed: int,
        dtype: torch.dtype = torch.float64,
    ) -> None:
        n, shape = problem.num_clients, (problem.dimension,)
        self.compressor = compressor
        self.states: list[State] = [compressor.init(shape) for _ in range(n)]
        self._feedback = feedback.fitted(compressor.guarantee(shape))
        zeros = torch.zeros(n, *shape, dtype=torch.float64)
        self._memory = self._feedback.init({_VECTOR: zeros})
        self._total = torch.zeros(shape, dtype=torch.float64)
        self._seed, self._dtype = seed, dtype
        self._sizes: list[int] = []

    def estimate(
        self,
        number: int,
        gradients: Tensor,
        prepare: Callable[[Tensor], None] = lambda to_send: None,
    ) -> Tensor:
        """Return the server's estimate of the mean gradient in a round.

        `prepare` is called with the vectors of all clients before they are compressed.
        """
        feedback, n = self._feedback, len(gradients)
        self._memory, to_send = feedback.prepare(self._memory, {_VECTOR: gradients})
        prepare(to_send[_VECTOR])
        sent = {_VECTOR: self._compress(number, to_send[_VECTOR])}
        self._memory = feedback.settle(self._memory, sent, applied=True)
        arrived = {_VECTOR: sent[_VECTOR].sum(dim=0)}
        found = feedback.estimate({_VECTOR: self._total}, arrived, n, n)[_VECTOR]
        for share in feedback.share(sent).values():
            self._total = self._total + share.sum(dim=0)
        return found

    def mean_size(self) -> float:
        """Return the mean size of a message in bytes."""
        return sum(self._sizes) / max(len(self._sizes), 1)

    def _compress(self, number: int, to_send: Tensor) -> Tensor:
        """Compress each client's vector, and return what the server decodes."""
        sent = torch.empty_like(to_send)
        for i, row in enumerate(to_send.to(self._dtype)):
            rng = fll.rng.stream(self._seed, i, number)
            payload, self.states[i] = self.compressor.encode(row, self.states[i], rng)
            if number % _SIZED_ROUNDS == 0:
                self._sizes.append(data_size(payload))
            sent[i] = fll.decode(payload)
        return sent
