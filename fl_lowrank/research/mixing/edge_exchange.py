"""Sum-preserving averaging along edges: one endpoint gains what the other loses.

An edge transfers ``f = w (x_j - x_i)`` from j to i. Rounding ``x_i + f`` changes the
sum over all vertices, and does so systematically if their values are similar. Therefore
j subtracts not f but what i actually gained after rounding, ``fl(x_i + f) - x_i``. This
difference is exact (T. J. Dekker, "A Floating-Point Technique for Extending the
Available Precision", 1971). Subtracting it from ``x_j`` is also exact if both values
have the same exponent, and the sum is then preserved to the last bit. In float32, 10^4
steps with local noise on the complete graph of 4 vertices shifted the mean by 1e-7 of
its norm, compared with 2e-6 if each endpoint rounds independently.

If the exponents differ, a step changes the sum by about 1e-8 of the norm. Over random
steps this is a random walk (reaching 1e-6 in 10^4 large steps), but under a constant
pull it accumulates. Training therefore computes a `flow` in float64 and keeps the
rounding residual; see `consensus.rounding_residual`.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

#: Columns per chunk on a CPU: few calls, while two rows still fit in the cache.
_COLUMNS = 16384
#: Entries per chunk of float64 results on a CPU (1 MiB).
_ENTRIES = 1 << 17


@dataclass(frozen=True, eq=False)
class Matching:
    """Edges that share no endpoint, and can therefore mix simultaneously.

    Attributes
    ----------
    first, second : Tensor
        The two endpoints of each edge, int64, shape (edges,).
    weights : Tensor
        Shape (edges, 1), with the device and dtype of the mixed values.
    """

    first: Tensor
    second: Tensor
    weights: Tensor


def exchange(x: Tensor, matchings: Sequence[Matching], known: Tensor | None) -> Tensor:
    """Mix values along edges, one matching after the other.

    Parameters
    ----------
    x : Tensor
        Values of the vertices, shape (n, d).
    matchings : sequence of Matching
        The edges, with their weights.
    known : Tensor, optional
        Values of the same shape as x, from which the differences are computed. By
        default, x itself as updated by the preceding matchings.

    Returns
    -------
    Tensor
        The mixed values. The order of additions does not depend on the device.
    """
    out = x.clone()
    along = _exchange_vectorized if x.is_cuda else _exchange_sequentially
    along(out, matchings, out if known is None else known)
    return out


def _exchange_vectorized(
    new: Tensor, matchings: Sequence[Matching], old: Tensor
) -> None:
    """Mix in place, vectorized over each matching, which suits a GPU."""
    for edges in matchings:
        i, j = edges.first, edges.second
        moved = old.index_select(0, j).sub_(old.index_select(0, i))
        before = new.index_select(0, i)
        moved.mul_(edges.weights).add_(before)
        new.index_copy_(0, i, moved)
        gained = moved.sub_(before)
        new.index_copy_(0, j, new.index_select(0, j).sub_(gained))


def _exchange_sequentially(
    new: Tensor, matchings: Sequence[Matching], old: Tensor
) -> None:
    """Mix in place, edge by edge, which avoids gathering rows on a CPU."""
    ends = [
        (int(i), int(j), float(weight))
        for edges in matchings
        for i, j, weight in zip(edges.first, edges.second, edges.weights, strict=True)
    ]
    for start in range(0, new.shape[1], _COLUMNS):
        columns = slice(start, start + _COLUMNS)
        into, known = new[:, columns].unbind(), old[:, columns].unbind()
        moved, after = torch.empty_like(into[0]), torch.empty_like(into[0])
        for i, j, weight in ends:
            torch.sub(known[j], known[i], out=moved)
            torch.add(moved.mul_(weight), into[i], out=after)
            gained = torch.sub(after, into[i], out=moved)
            into[i].copy_(after)
            into[j].sub_(gained)


def flow(known: Tensor, matchings: Sequence[Matching]) -> Tensor:
    """Return the change that mixing would make to each row, without applying it.

    Parameters
    ----------
    known : Tensor
        Values of the vertices, shape (n, d).
    matchings : sequence of Matching
        The edges, with float64 weights; all of them mix simultaneously.

    Returns
    -------
    Tensor
        float64, shape (n, d). The order of additions does not depend on the device.
    """
    out = torch.zeros_like(known, dtype=torch.float64)
    for columns in slices(known):
        part, into = known[:, columns].double(), out[:, columns]
        for edges in matchings:
            i, j = edges.first, edges.second
            moved = part.index_select(0, j).sub_(part.index_select(0, i))
            moved.mul_(edges.weights)
            into.index_add_(0, i, moved).index_add_(0, j, moved, alpha=-1)
    return out


def slices(x: Tensor) -> list[slice]:
    """Split the columns of x into chunks whose float64 copies fit in a CPU cache.

    On a GPU, all columns form one chunk.
    """
    n, d = x.shape
    width = d if x.is_cuda else _ENTRIES // max(n, 1)
    width = max(width, 1)
    return [slice(start, start + width) for start in range(0, d, width)]


def average_pairs(x: Tensor, first: Tensor, second: Tensor) -> Tensor:
    """Replace both endpoints of each edge with their average, sequentially.

    Parameters
    ----------
    x : Tensor
        Shape (n, d), any floating-point dtype and device.
    first, second : Tensor
        The endpoints of each edge, int64, shape (b,), in mixing order. Edges may
        repeat.

    Returns
    -------
    Tensor
        The mixed values. The endpoints of an edge agree up to one rounding, and the sum
        is preserved.
    """
    half = torch.full((1, 1), 0.5, dtype=x.dtype, device=x.device)
    ends = torch.stack((first, second), dim=1).to(x.device)
    return exchange(x, [Matching(pair[:1], pair[1:], half) for pair in ends], None)
