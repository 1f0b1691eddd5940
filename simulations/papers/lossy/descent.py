"""Gradient descent with injected faults."""

from dataclasses import dataclass

from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.tools.testing import Faults

from ..convex.clients import iterates
from ..convex.quadratics import Problem
from .ends import CommitRule


@dataclass(frozen=True)
class Descent:
    """The history of one gradient descent run.

    Attributes
    ----------
    norms : list of float
        Euclidean norm of the mean gradient of all clients before each step, and after
        the last; it ends with the first one that is at most the tolerance.
    tolerance : float
        The target gradient norm.
    """

    norms: list[float]
    tolerance: float

    @property
    def reached(self) -> bool:
        """Whether the tolerance was reached."""
        return self.norms[-1] <= self.tolerance

    @property
    def num_rounds(self) -> int:
        """Number of rounds that were run."""
        return len(self.norms) - 1

    @property
    def floor(self) -> float:
        """The smallest gradient norm in the second half of the run."""
        return min(self.norms[len(self.norms) // 2 :])


def descend(
    problem: Problem,
    ends: CommitRule,
    faults: Faults,
    *,
    step: float,
    num_rounds: int,
    share: float = 0.5,
    tolerance: float = 1e-10,
    seed: int = 0,
) -> Descent:
    """Run gradient descent from x = 0 in float64, with partial participation.

    `share` is the fraction of the clients that is sampled in each round. In `faults`,
    exchange n is round n, counted from 1, and node i is client i. The run stops once
    the norm of the mean gradient is at most `tolerance`.
    """
    n = problem.num_clients

    def turn(number: int, x: Tensor, gradients: Tensor) -> Tensor | None:
        number += 1
        drawn = fll.rng.stream(seed, "asked", number).subset(round(share * n), n)
        fates = [faults.at(number, i, 0) for i in range(n)]
        estimate = ends.exchange(number, gradients, drawn.tolist(), fates)
        return None if estimate is None else -step * estimate

    norms: list[float] = []
    for _, gradients in iterates(problem, turn, num_rounds):
        norms.append(float(gradients.mean(dim=0).norm()))
        if norms[-1] <= tolerance:
            break
    return Descent(norms, tolerance)
