"""Importance weights for all clients at once."""

from collections.abc import Mapping

import torch
from torch import Tensor

from fl_lowrank.research.importance import Simplex, solve

from ..convex.descent import Weigh
from ..convex.quadratics import Problem


def solved(problem: Problem, *, total: float | None, num_gradients: int) -> Weigh:
    """Return a rule that minimises each client's loss after the step, over a simplex.

    The weights sum to `total`, or to their count if `total` is None. Each refresh
    evaluates `num_gradients` gradients per client.
    """
    names = [str(i) for i in range(problem.num_clients)]

    def gradient(points: Mapping[str, Tensor]) -> dict[str, Tensor]:
        rows = problem.gradients(torch.stack([points[name] for name in names]))
        return dict(zip(names, rows, strict=True))

    def weigh(points: Tensor, steps: Tensor, before: Tensor) -> Tensor:
        found = solve(
            dict(zip(names, points, strict=True)),
            dict(zip(names, steps, strict=True)),
            gradient,
            domain=Simplex(total),
            start=dict(zip(names, before, strict=True)),
            num_gradients=num_gradients,
        )
        return torch.stack([found.weights[name] for name in names])

    return weigh


def by_curvature(problem: Problem) -> Weigh:
    """Return a rule that weights each entry by 1 / sqrt(its second derivative at 0)."""
    zero = torch.zeros(problem.dimension, dtype=torch.float64)
    start, change = problem.gradients(zero), 1e-4
    curvature = torch.stack(
        [
            problem.gradients(change * unit)[:, i] - start[:, i]
            for i, unit in enumerate(torch.eye(len(zero), dtype=torch.float64))
        ],
        dim=1,
    )
    weights = curvature.clamp(min=1e-12).rsqrt()

    def weigh(points: Tensor, steps: Tensor, before: Tensor) -> Tensor:
        del points, steps, before
        return weights

    return weigh
