"""`MdStochastic`: random sparsification by importance sampling.

This is the randomized operator among the four described in `by_importance`.

References
----------
F. Khafizov (2025), see `by_importance`. D. Horvitz, D. Thompson, "A Generalization of
Sampling Without Replacement From a Finite Universe", JASA 1952: inverse probability
weighting. W. Madow, "On the Theory of Systematic Sampling, II", Annals of Mathematical
Statistics, 1949: fixed-size samples with given inclusion probabilities.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...rng import Rng
from ...types import Exact, Guarantee, Shape, Unbiased
from .by_importance import MEAN, PAPER, PAPER_GUARANTEE, ByImportance

#: Mass spread evenly over all entries, so that k can be drawn even if most weights are
#: 0.
_UNIFORM_MASS = 1e-9


@dataclass(frozen=True)
class MdStochastic(ByImportance):
    """Sample k entries, favoring those with large importance weights.

    Entry i is kept with probability ``pi_i = (1 - uniform) min(1, c w_i) + uniform k /
    d``, where c makes the pi_i sum to k. The entries are drawn by systematic sampling
    in random order.

    Guarantee: ``Unbiased(d / (k uniform))`` for any weights, since ``pi_i >= uniform k
    / d``. With equal weights the second moment is ``d / k``, as for `RandK`. There is
    no guarantee with ``scale="paper"``, which draws k entries without replacement and
    multiplies them by d/k. Wire cost: same as `TopK`, always with k entries.

    Parameters
    ----------
    fraction, k, scale, refresh, steps
        See `ByImportance`.
    uniform : float
        Weight of the uniform component in ``pi_i``, in (0, 1]. For any weights, the
        second moment is at most ``1 / uniform`` times that of `RandK`, and at most ``1
        / (1 - uniform)`` times that of sampling by the weights alone.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> weights = {"weights": torch.tensor([1.0, 1.0, 3.0, 3.0]), "age": torch.zeros(1)}
    >>> received(MdStochastic(k=2), x, weights)
    tensor([ 0.0000, -2.6667,  0.0000,  3.2000])
    """

    name: ClassVar[str] = "md_stochastic"
    example_specs: ClassVar[tuple[str, ...]] = ("md_stochastic(fraction=0.1)",)

    uniform: float = 0.5

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0.0 < self.uniform <= 1.0:
            msg = f"{self.name}: expected uniform in (0, 1], found {self.uniform}"
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the variance bound of the Horvitz-Thompson estimator."""
        d = math.prod(shape)
        k = self.count(d)
        if k == d:
            return Exact()
        return (
            Unbiased(d / (k * self.uniform)) if self.scale == MEAN else PAPER_GUARANTEE
        )

    def _choose(
        self, x: Tensor, weights: Tensor, k: int, rng: Rng
    ) -> tuple[Tensor, Tensor]:
        d = x.numel()
        order = rng.child("order")
        if self.scale == PAPER:
            # Taking the k smallest exponential variates with rates w is equivalent to
            # weighted sampling without replacement.
            times = -torch.log1p(-order.uniform(d, x.device).to(weights)) / weights
            indices = torch.topk(times, k, largest=False).indices.sort().values
            return indices, torch.full_like(indices, d / max(k, 1), dtype=weights.dtype)
        if k == d:
            return torch.arange(d, device=x.device), torch.ones_like(weights)
        probabilities = (1.0 - self.uniform) * inclusion_probabilities(
            weights, k
        ) + self.uniform * k / d
        shuffled = torch.argsort(order.bits32(d, x.device))
        ends = torch.cumsum(probabilities[shuffled], 0)
        ends = ends * (k / ends[-1])  # rounding must not add an entry
        start = (rng.child("start").key >> 11) * 2.0**-53
        ticks = torch.floor(ends + start)
        passed = torch.diff(ticks, prepend=ticks.new_zeros(1)) > 0
        indices = shuffled[passed].sort().values
        return indices, 1.0 / probabilities[indices]


def inclusion_probabilities(weights: Tensor, k: int) -> Tensor:
    """Return inclusion probabilities ``min(1, c w)``, with c such that they sum to k.

    Parameters
    ----------
    weights : Tensor
        Shape (d,), float64, non-negative and not all zero. If fewer than k are
        positive, the remaining probability is split evenly among the other entries.
    k : int
        Number of entries to keep, below d.
    """
    shares = weights / weights.sum() + _UNIFORM_MASS / weights.numel()
    top, where = torch.topk(shares, k)
    rest = shares.index_fill(0, where, 0.0).sum()
    # If the j largest probabilities are capped at 1, the rest sum to k - j.
    others = top.flip(0).cumsum(0).flip(0) + rest
    factor = torch.arange(k, 0, -1, device=top.device) / others
    capped = int((factor * top > 1.0).sum())
    return torch.clamp(factor[min(capped, k - 1)] * shares, max=1.0)
