"""Compensated addition of corrections, which keeps the rounding error as a residual.

A vertex trains x in the dtype of its model, and also stores the residual ``rest``. A
correction is added to ``x + rest`` in float64; x becomes the rounded sum, and ``rest``
the remainder. Corrections that sum to zero therefore preserve the mean of ``x + rest``,
from which x differs by at most half a unit in the last place. Without the residual, the
same rounding error could repeat at every step: under a constant pull, float32 shifted
the mean by 1e-8 of its norm per step, or 1e-4 in 10^4 steps.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from ..mixing.edge_exchange import slices

#: Dtype of the residual. The residual is at most half a unit in the last place of x, so
#: its own rounding error is 4e-15 relative to a float32 x.
DTYPE = torch.float32


def round_with_residual(exact: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Split float64 values into rounded values and their rounding residual.

    Parameters
    ----------
    exact : Tensor
        float64, any shape.
    dtype : torch.dtype
        Floating-point dtype to round to.

    Returns
    -------
    tuple of Tensor and Tensor
        The rounded values, and the residual in float32.
    """
    x = exact.to(dtype)
    return x, (exact - x).to(DTYPE)


def total(x: Tensor, rest: Tensor) -> Tensor:
    """Return ``x + rest`` in float64."""
    return x.to(torch.float64, copy=True).add_(rest)


def add_corrections(
    x: Tensor, rest: Tensor, flow: Callable[[slice], Tensor], vertices: Tensor
) -> None:
    """Add corrections to the models of vertices, in place.

    Parameters
    ----------
    x, rest : Tensor
        Models and their rounding residuals, shape (n, d).
    flow : callable
        Returns the corrections for a slice of columns, float64, shape (n, any).
    vertices : Tensor
        The endpoints of the edges that mix, int64. Other vertices are not rounded
        again, because over a network they would not participate in the step.
    """
    if not len(vertices):
        return
    # Use a slice if all rows are selected, since indexing with a tensor copies.
    every = len(vertices) == len(x)
    some = slice(None) if every else vertices.to(x.device)
    for columns in slices(x):
        there, kept = x[:, columns], rest[:, columns]
        gained = total(there[some], kept[some]).add_(flow(columns)[some])
        there[some], kept[some] = round_with_residual(gained, x.dtype)
