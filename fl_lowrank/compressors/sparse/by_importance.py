"""Importance-weighted sparsification: keep the entries that most affect the loss.

Let ``w >= 0`` be the importance weights, one per entry of x, S the set of k selected
entries, and m the mean of w over S::

    md_stochastic        S at random, i with probability pi_i    C_i = x_i / pi_i
    md_greedy            S = k largest w_i                       C_i = x_i
    md_greedy_weighted   S = k largest w_i                       C_i = f_i x_i
    md_weighted_greedy   S = k largest |w_i x_i|                 C_i = f_i x_i

with factors ``f_i = w_i / m``, clipped to ``[2 - limit, limit]``.

The weights are stored in the compressor state under the key ``weights`` and are
initialized to one. They are chosen to minimize the loss after the update, ``w = argmin
f(x + w * u)`` (see `fl_lowrank.research.importance`). The weights are never sent:
``CompressionMod(gradient=...)`` solves for them on the client.

References
----------
F. Khafizov, "Adaptive compression in distributed optimization", bachelor thesis, MIPT,
2025, and its slides of 2024 (supervisor A. Beznosikov; repository
intsystems/Khafizov-BS-Thesis): the four operators, MD for mirror descent.

Differences: the slides multiply all four operators by d/k and use weights that sum to
1; ``scale="paper"`` reproduces this. That variant is biased unless the weights are
equal, and its weighted operators are far from the scale of x. By default, the weights
here have mean 1 on the support, as in the thesis code, and sampled entries are divided
by their inclusion probabilities.

The thesis code does not clip the factors. A factor above 2 leaves an error larger than
the entry itself, so error feedback oscillates and diverges (accuracy 0.10 instead of
0.93 after 25 rounds on the digits dataset).

Ties between weights are broken by the larger ``|x_i|``, so with equal weights the three
greedy operators reduce to ``topk``.
"""

import math
from abc import abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import DivergenceError, InputError, SettingError
from ...numerics.entries import largest, true_indices
from ...rng import Rng
from ...types import (
    Exact,
    Guarantee,
    Importance,
    NoGuarantee,
    Payload,
    Shape,
    State,
    all_finite,
    check_input,
)
from .topk import Keep, sparse_payload

MEAN, PAPER = "mean", "paper"
#: Spec strings arrive over the network; these limits bound the work they can request.
MAX_REFRESH, MAX_STEPS = 1 << 20, 1000
#: Guarantee of every operator with ``scale="paper"``.
PAPER_GUARANTEE = NoGuarantee(
    "the factor d/k of scale=paper overshoots whenever the kept entries are large",
    expands=True,
)


@dataclass(frozen=True)
class ByImportance(Keep):
    """Base class of the importance-weighted sparsifiers; stores weights as state.

    Wire cost: same as `TopK`.

    Parameters
    ----------
    fraction : float, optional
        Fraction of the entries to keep, in (0, 1]; rounded up to at least one entry.
    k : int, optional
        Number of entries to keep, instead of ``fraction``.
    scale : str
        ``"mean"`` normalizes the weights to mean 1 on the support. ``"paper"`` applies
        the factor d/k of Khafizov's slides.
    refresh : int
        Number of messages after which the weights are recomputed. Each recomputation
        takes ``steps`` gradient evaluations.
    steps : int
        Gradient evaluations per recomputation of the weights, 2 to 1000.
    """

    scale: str = field(default=MEAN, metadata={"choices": (MEAN, PAPER)})
    refresh: int = 5
    steps: int = 10

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.scale not in (MEAN, PAPER):
            msg = f"{self.name}: expected scale mean or paper, found {self.scale!r}"
            raise SettingError(msg)
        if not (1 <= self.refresh <= MAX_REFRESH and 2 <= self.steps <= MAX_STEPS):
            msg = (
                f"{self.name}: expected refresh of 1 to {MAX_REFRESH} and steps of 2 "
                f"to {MAX_STEPS}, found {self.refresh} and {self.steps}"
            )
            raise SettingError(msg)

    def init(self, shape: Shape) -> State:
        """Return unit weights (an unweighted update), due for recomputation."""
        weights = torch.ones(math.prod(shape), dtype=torch.float32)
        return {"weights": weights, "age": torch.zeros(1, dtype=torch.float32)}

    def importance(self, shape: Shape) -> Importance | None:
        """Describe the state entries that hold the importance weights."""
        del shape
        return Importance(steps=self.steps)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Select entries and send them multiplied by their factors."""
        flat = check_input(self.name, x).reshape(-1)
        before = self._validated_state(state, tuple(x.shape))
        weights = before["weights"].to(flat.device, torch.float64)
        if not bool(weights.any()):  # all weights are 0: treat the entries equally
            weights = torch.ones_like(weights)
        indices, factors = self._choose(flat, weights, self.count(flat.numel()), rng)
        values = (flat[indices].to(torch.float64) * factors).to(flat.dtype)
        if not all_finite(values):
            msg = (
                f"{self.name}: entries of {float(flat.abs().max()):.3g} times factors "
                f"of up to {float(factors.max()):.3g} would overflow {x.dtype}; scale "
                "the tensor down or use a wider dtype"
            )
            raise DivergenceError(msg)
        age = (before["age"] + 1.0) % self.refresh
        after = {"weights": before["weights"], "age": age}
        return sparse_payload(x, indices, values), after

    def _validated_state(self, state: State, shape: Shape) -> State:
        """Return ``state`` if it matches this shape, otherwise a fresh state."""
        start = self.init(shape)
        if any(k not in state or state[k].shape != v.shape for k, v in start.items()):
            return start
        weights = state["weights"]
        if not (all_finite(weights) and bool((weights >= 0.0).all())):
            msg = (
                f"{self.name}: expected weights of at least 0, found {weights.min():g} "
                f"to {weights.max():g}; solve for them with "
                "fl_lowrank.research.importance"
            )
            raise InputError(msg)
        return state

    @abstractmethod
    def _choose(
        self, x: Tensor, weights: Tensor, k: int, rng: Rng
    ) -> tuple[Tensor, Tensor]:
        """Return the sorted indices of at most k entries, and their factors.

        ``weights`` are non-negative float64 values, not all zero.
        """


@dataclass(frozen=True)
class MdGreedy(ByImportance):
    """Keep the entries with the largest importance weights, unscaled.

    Guarantee: none, because the selection ignores ``|x|`` and may drop all large
    entries. With ``scale="mean"``, ``|C(x) - x| <= |x|`` and ``|C(x)| <= |x|``. Wire
    cost: same as `TopK`.

    Parameters
    ----------
    fraction, k, scale, refresh, steps
        See `ByImportance`.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> weights = {"weights": torch.tensor([1.0, 1.0, 3.0, 3.0]), "age": torch.zeros(1)}
    >>> received(MdGreedy(k=2), x, weights)
    tensor([0.0000, 0.0000, 0.5000, 2.0000])
    """

    name: ClassVar[str] = "md_greedy"
    example_specs: ClassVar[tuple[str, ...]] = ("md_greedy(fraction=0.01)",)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return no guarantee, unless all entries are kept."""
        d = math.prod(shape)
        if self.count(d) == d:
            return Exact()
        if self.scale == PAPER:
            return PAPER_GUARANTEE
        return NoGuarantee(
            "entries are selected by importance weight regardless of magnitude, so "
            "all large entries may be dropped"
        )

    def _choose(
        self, x: Tensor, weights: Tensor, k: int, rng: Rng
    ) -> tuple[Tensor, Tensor]:
        del rng
        indices = _drop_zeros(x, top_weight_indices(weights, x.abs(), k))
        factor = x.numel() / max(k, 1) if self.scale == PAPER else 1.0
        return indices, torch.full_like(indices, factor, dtype=weights.dtype)


def top_weight_indices(weights: Tensor, magnitude: Tensor, k: int) -> Tensor:
    """Return the indices of the k largest weights, breaking ties by magnitude.

    Remaining ties go to the smaller index. An entry of magnitude zero never wins a tie.
    """
    if not k or k == weights.numel():
        return magnitude.nonzero().reshape(-1)
    threshold = torch.topk(weights, k, sorted=False).values.min()
    chosen = weights > threshold
    ties = true_indices(weights == threshold)
    chosen[ties[largest(magnitude[ties], k - int(chosen.count_nonzero()))]] = True
    return true_indices(chosen)


def _drop_zeros(x: Tensor, indices: Tensor) -> Tensor:
    """Drop the indices of zero entries, which decode to zero without being sent."""
    return indices[x[indices] != 0]


_WEIGHTED_GUARANTEE = NoGuarantee(
    "the importance weights are arbitrary and may drop all large entries; the only "
    "known bound is |C(x) - x| <= |x|, for limit <= 2"
)


@dataclass(frozen=True)
class MdGreedyWeighted(ByImportance):
    """Keep the entries with the largest importance weights, scaled by the weights.

    Guarantee: none; ``|C(x) - x| <= |x|`` if ``limit <= 2`` and ``scale="mean"``. Wire
    cost: same as `TopK`.

    Parameters
    ----------
    fraction, k, scale, refresh, steps
        See `ByImportance`.
    limit : float
        Factors are clipped to ``[2 - limit, limit]``, so a sent entry has a relative
        error of at most ``limit - 1``. At least 1; ignored with ``scale="paper"``. Use
        a value below 2 with error feedback, and a large value with
        ``feedback="plain"`` to match the thesis.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> weights = {"weights": torch.tensor([1.0, 1.0, 2.0, 3.0]), "age": torch.zeros(1)}
    >>> received(MdGreedyWeighted(k=2), x, weights)
    tensor([0.0000, 0.0000, 0.4000, 2.4000])
    """

    name: ClassVar[str] = "md_greedy_weighted"
    example_specs: ClassVar[tuple[str, ...]] = ("md_greedy_weighted(fraction=0.01)",)

    limit: float = 1.5

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 1.0 <= self.limit < math.inf:
            msg = f"{self.name}: expected limit of at least 1, found {self.limit}"
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return no guarantee, since the weights are arbitrary."""
        del shape
        return PAPER_GUARANTEE if self.scale == PAPER else _WEIGHTED_GUARANTEE

    def _choose(
        self, x: Tensor, weights: Tensor, k: int, rng: Rng
    ) -> tuple[Tensor, Tensor]:
        del rng
        indices = _drop_zeros(
            x * weights.sign(), top_weight_indices(weights, x.abs(), k)
        )
        return indices, self._factors(weights, indices, k)

    def _factors(self, weights: Tensor, indices: Tensor, k: int) -> Tensor:
        """Return the weights of the selected entries, normalized as ``scale`` says."""
        chosen = weights[indices]
        if self.scale == PAPER:
            return chosen * (weights.numel() / max(k, 1)) / weights.sum()
        return (chosen / chosen.mean()).clamp(max(2.0 - self.limit, 0.0), self.limit)


@dataclass(frozen=True)
class MdWeightedGreedy(MdGreedyWeighted):
    """Keep the entries of largest weighted magnitude, scaled by their weights.

    This is the best of the four operators in Khafizov's experiments, on a par with
    Top-k.

    Guarantee: none for arbitrary weights; ``|C(x) - x| <= |x|`` as for
    `MdGreedyWeighted`. For weights in [1, 2] (the cube domain of the thesis) and
    ``limit=2``, ``|C(x)|^2 >= k / (4 d) |x|^2``. With equal weights it reduces to
    `TopK`. Wire cost: same as `TopK`.

    Parameters
    ----------
    fraction, k, scale, refresh, steps, limit
        See `ByImportance` and `MdGreedyWeighted`.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> weights = {"weights": torch.tensor([1.0, 1.0, 3.0, 3.0]), "age": torch.zeros(1)}
    >>> received(MdWeightedGreedy(k=2), x, weights)
    tensor([1.5000, 0.0000, 0.0000, 3.0000])
    """

    name: ClassVar[str] = "md_weighted_greedy"
    example_specs: ClassVar[tuple[str, ...]] = ("md_weighted_greedy(fraction=0.01)",)

    def _choose(
        self, x: Tensor, weights: Tensor, k: int, rng: Rng
    ) -> tuple[Tensor, Tensor]:
        del rng
        magnitude = x.abs().to(torch.float64)
        if magnitude.numel() and bool(magnitude.any()):
            magnitude = magnitude / magnitude.max() * (weights / weights.max())
        indices = largest(magnitude, k)
        return indices, self._factors(weights, indices, k)
