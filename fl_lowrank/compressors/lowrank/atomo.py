"""`Atomo`: unbiased low-rank compression by sampling singular triples.

References
----------
H. Wang, S. Sievert, S. Liu, Z. Charles, D. Papailiopoulos, S. Wright, "ATOMO:
Communication-efficient Learning via Atomic Sparsification", NeurIPS 2018, arXiv
1806.04090: algorithm 1 for the spectral decomposition.

Differences: the triples are drawn by systematic sampling (W. G. Madow, "On the theory
of systematic sampling, II", Annals of Mathematical Statistics 1949) instead of
independently. The probabilities are the same, but at most r triples are sent.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...numerics.entries import require_real
from ...numerics.linalg import decompose
from ...rng import Rng
from ...types import Exact, Guarantee, Shape, State, Unbiased
from .matrix_shape import matrix_shape
from .svd import LowRank


def probabilities(values: Tensor, count: int) -> Tensor:
    """Return probabilities ``min(1, c v)`` that sum to ``count``.

    ``values`` are non-negative and in descending order. If fewer than ``count`` are
    positive, the positive values get probability 1 and the others 0.
    """
    count = min(count, values.numel())
    tails = values.flip(0).cumsum(0).flip(0)[:count]
    left = count - torch.arange(count, device=values.device)
    # With the k largest capped at 1, c = (count - k) / tails[k]. Find the first k for
    # which no other probability exceeds 1.
    certain = int((values[:count] * left <= tails).to(torch.int8).argmax())
    chances = torch.ones_like(values)
    tail = float(tails[certain])
    factor = (count - certain) / tail if tail > 0.0 else 0.0
    chances[certain:] = (values[certain:] * factor).clamp(max=1.0)
    return chances


def systematic_sample(chances: Tensor, start: float) -> Tensor:
    """Return the indices drawn by systematic sampling with offset ``start``.

    The probabilities ``chances``, whose sum is at most an integer, are laid end to end
    as intervals. An index is drawn if its interval contains a point ``start + j``, j =
    0, 1, ...
    """
    ends = chances.cumsum(0).clamp(max=round(float(chances.sum())))
    points = torch.ceil(ends - start)  # number of points strictly below each end
    before = torch.cat((points.new_tensor([math.ceil(-start)]), points[:-1]))
    return (points > before).nonzero().reshape(-1)


@dataclass(frozen=True)
class Atomo(LowRank):
    """ATOMO: sample r singular triples, each scaled by its inverse probability.

    Triple i is kept with probability ``p_i = min(1, c s_i)``, where c makes the
    probabilities sum to r. Its singular value is then replaced by ``s_i / p_i``.

    Guarantee: ``Unbiased(min(m, n) / r)``, attained for a flat spectrum. For a given
    input, ``zeta = sum s_i^2 / p_i / sum s_i^2``, which is at most the value for equal
    probabilities and equals ``(sum s_i)^2 / (r sum s_i^2)`` if no p_i is 1. See
    `chained` for the bound when the factors are compressed by an unbiased compressor.
    Wire cost: r (m + n) values. Time: O(m n min(m, n)).

    Parameters
    ----------
    rank, ratio, floats
        Number of singular triples to send; see `Ranked`.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([[1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])  # of rank 1
    >>> received(Atomo(rank=1), x).round()
    tensor([[1., 2.],
            [2., 4.],
            [3., 6.]])
    """

    name: ClassVar[str] = "atomo"
    example_specs: ClassVar[tuple[str, ...]] = ("atomo(rank=4)", "atomo(rank=16)")

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound of Wang et al. (2018) for minimum-variance sampling."""
        rank = self.columns(shape)
        if not self.pays(shape, rank):
            return Exact()
        return Unbiased(min(matrix_shape(shape)) / rank)

    def chained(self, shape: Shape, error: float, unbiased: bool) -> Guarantee | None:
        """Return the guarantee when an unbiased compressor encodes both factors.

        The errors A and B of the factors are independent and have mean zero. With
        relative variance w, the second moment grows by ``E|A R^T|^2 + E|L B^T|^2 + E|A
        B^T|^2``, which is at most ``w (1 + sqrt r) + w^2 r``; see `Svd.chained`.
        """
        first = self.guarantee(shape)
        if not unbiased or not isinstance(first, Unbiased):
            return None
        rank = self.columns(shape)
        growth = 1.0 + error * (1.0 + math.sqrt(rank)) + error**2 * rank
        return Unbiased(first.zeta * growth)

    def factorise(
        self, matrix: Tensor, rank: int, state: State, rng: Rng
    ) -> tuple[Tensor, Tensor, State]:
        """Sample triples, and split each singular value evenly between the factors."""
        require_real(self.name, matrix.dtype)
        u, s, vh = decompose("svd", matrix, full_matrices=False)
        chances = probabilities(s.to(torch.float64), rank)
        start = float(rng.child("atomo").uniform(1)[0])
        kept = systematic_sample(chances, start)
        root = (s[kept] / chances[kept]).sqrt().to(matrix.dtype)
        return u[:, kept] * root, vh[kept].T * root, state
