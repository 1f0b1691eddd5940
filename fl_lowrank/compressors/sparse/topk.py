"""Sparsification by magnitude (`TopK`, `Threshold`) or at random (`RandK`).

References
----------
A. Beznosikov, S. Horvath, P. Richtarik, M. Safaryan, "On Biased Compression for
Distributed Learning", JMLR 2023, arXiv 2002.12410: Top-k, and random sparsification
with its constant. A. N. Sahu, A. Dutta, A. M. Abdelmoniem, T. Banerjee, M. Canini,
P. Kalnis, "Rethinking Gradient Sparsification as Total Error Minimization", NeurIPS
2021, arXiv 2108.00951: the hard threshold.

Differences: index sets are entropy coded, so they cost about ``log2 C(d, k)`` bits
rather than ``k log2 d``. Selected entries that are zero are not sent.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import normalised, topk_entries, true_indices, working_dtype
from ...numerics.partial_sums import Sparse
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Contractive,
    Exact,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
    Unbiased,
    all_finite,
    check_dtype,
    check_input,
)
from ...wire.payloads import TensorLayout
from ..common import (
    build_payload,
    cast_and_clip,
    check_keep,
    check_scaling_overflow,
    draw_seed,
    invalid_payload_error,
    keep_count,
    read_seed,
    require_valid,
)

SPARSE = Kind(
    2, "sparse", ("indices", "values"), (Coding.INDICES, Coding.RAW), inner=("values",)
)
SEEDED = Kind(
    3, "seeded", ("seed", "values"), (Coding.VARINTS, Coding.RAW), inner=("values",)
)


def sparse_payload(x: Tensor, indices: Tensor, values: Tensor) -> Payload:
    """Build a sparse payload from values and their sorted flat indices in ``x``."""
    return build_payload(SPARSE, x, indices=indices, values=values)


def empty_payload(layout: TensorLayout) -> Payload:
    """Build the payload of an all-zero tensor."""
    nothing = torch.empty(0, dtype=layout.dtype)
    like = torch.empty(layout.shape, dtype=layout.dtype, device="meta")
    return sparse_payload(like, torch.empty(0, dtype=torch.int64), nothing)


def _scatter(payload: Payload, kept: Sparse) -> Tensor:
    """Scatter the kept values into a tensor of zeros."""
    out = torch.zeros(payload.numel, dtype=payload.dtype, device=kept.values.device)
    out[kept.indices] = kept.values
    return out.reshape(payload.shape)


@dataclass(frozen=True)
class Keep(Compressor):
    """Base class of sparsifiers that keep a fixed number of entries.

    Parameters
    ----------
    fraction : float, optional
        Fraction of the entries to keep, in (0, 1]; rounded up to at least one entry.
    k : int, optional
        Number of entries to keep, instead of ``fraction``.
    """

    composable: ClassVar[bool] = True

    fraction: float | None = None
    k: int | None = None

    def __post_init__(self) -> None:
        check_keep(self.name, self.fraction, self.k)

    def count(self, numel: int) -> int:
        """Return how many of ``numel`` entries are kept."""
        return keep_count(self.fraction, self.k, numel)

    def inner_shapes(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the shape of the vector of kept values."""
        return ((self.count(math.prod(shape)),),)


@dataclass(frozen=True)
class TopK(Keep):
    """Top-k sparsification: keep the k entries of largest magnitude.

    Guarantee: ``Contractive(k / d)``, attained when all magnitudes are equal. Wire
    cost: about ``log2 C(d, k)`` bits for the indices, plus k values in the input's
    dtype; ``topk(...) >> natural()`` sends about 2 bits per value.

    Parameters
    ----------
    fraction : float, optional
        Fraction of the entries to keep, in (0, 1]; rounded up to at least one entry.
    k : int, optional
        Number of entries to keep, instead of ``fraction``.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(TopK(k=2), x)
    tensor([3., 0., 0., 2.])
    """

    name: ClassVar[str] = "topk"
    example_specs: ClassVar[tuple[str, ...]] = (
        "topk(fraction=0.01)",
        "topk(fraction=0.1)",
    )
    kind: ClassVar[Kind] = SPARSE
    norm_nonincreasing: ClassVar[bool] = True
    orthogonal: ClassVar[bool] = True

    @property
    def joins_small(self) -> bool:
        """Whether small tensors are concatenated before compression.

        True if ``fraction`` is set: the same number of entries is then kept, but they
        are selected from a larger pool.
        """
        return self.fraction is not None

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the error bound 1 - k/d (Beznosikov et al., 2023, section 2.2)."""
        d = math.prod(shape)
        k = self.count(d)
        return Exact() if k == d else Contractive(k / d)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Select the entries of largest magnitude."""
        del rng
        flat = check_dtype(self.name, x).reshape(-1)
        indices, values = topk_entries(flat, self.count(flat.numel()))
        if not all_finite(values):  # any NaN is among the largest
            check_input(self.name, x)
        return sparse_payload(x, indices, values), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Scatter the values into a tensor of zeros."""
        return _scatter(payload, TopK.addend(payload))

    @classmethod
    def addend(cls, payload: Payload) -> Sparse:
        """Return a sparse term, so that only the kept entries are accumulated."""
        indices, values = payload.tensor("indices"), payload.tensor("values")
        if indices.numel() != values.numel():
            what = f"{indices.numel()} indices for {values.numel()} values"
            raise invalid_payload_error(payload, what)
        return Sparse(cast_and_clip(payload, values), indices.to(values.device))


@dataclass(frozen=True)
class Threshold(Compressor):
    """Hard-threshold sparsification: keep the entries at or above a magnitude.

    Guarantee: ``Contractive(1 - r^2 (d - 1) / d)`` with ``r = min(relative, 1)``.
    Dropped entries are below r times the root mean square, and the largest entry holds
    at least ``1 / d`` of the squared norm. The bound is approached if all entries but
    one lie just below the threshold. With ``value``, the guarantee is that for ``r =
    1``. Wire cost: same as `TopK` for the entries that reach the threshold.

    Sahu et al. (2021) fix ``value`` for the whole run, so that more is sent while
    updates are large. ``relative`` is an alternative that needs no knowledge of the
    scale of the updates. In both cases the largest entry is always kept, so that the
    error-feedback residual is never held back indefinitely.

    Parameters
    ----------
    relative : float, optional
        Threshold in units of the root mean square of the entries, above 0.
    value : float, optional
        Absolute threshold, instead of ``relative``. The result then depends on the
        scale of the input.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Threshold(relative=1.0), x)
    tensor([3., 0., 0., 2.])
    """

    name: ClassVar[str] = "threshold"
    example_specs: ClassVar[tuple[str, ...]] = (
        "threshold(relative=2.5)",
        "threshold(relative=1.0)",
    )
    norm_nonincreasing: ClassVar[bool] = True
    composable: ClassVar[bool] = True
    orthogonal: ClassVar[bool] = True

    relative: float | None = None
    value: float | None = None

    def __post_init__(self) -> None:
        given = [v for v in (self.relative, self.value) if v is not None]
        if len(given) != 1 or not 0.0 < given[0] < math.inf:
            msg = (
                f"{self.name}: expected either relative or value, above 0, found "
                f"relative={self.relative} and value={self.value}; write "
                "threshold(relative=3.0)"
            )
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound on the energy of the entries below the threshold."""
        d = math.prod(shape)
        if d <= 1:
            return Exact()
        r = min(self.relative or 1.0, 1.0)
        return Contractive(1.0 - r * r * (d - 1) / d)

    def inner_shapes(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the flattened shape as a bound; the count depends on the data."""
        return ((math.prod(shape),),)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Select the entries that reach the threshold."""
        del rng
        flat = check_input(self.name, x).reshape(-1)
        work, peak = normalised(flat)
        size = work.abs()
        if self.relative is None:
            assert self.value is not None
            bound = self.value / peak if peak > 0.0 else 1.0
        else:
            mean = float(size.to(torch.float64).square().sum()) / max(size.numel(), 1)
            bound = self.relative * math.sqrt(mean)
        # After normalization, the largest magnitude is 1.
        kept = size >= min(bound, 1.0)
        indices = true_indices(kept & (size > 0.0))
        return sparse_payload(x, indices, flat[indices]), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Scatter the values into a tensor of zeros."""
        return TopK.decode(payload)


@dataclass(frozen=True)
class RandK(Keep):
    """Rand-k sparsification: keep k random entries, scaled by d/k.

    Guarantee: ``Unbiased(zeta)`` with ``zeta = d / k`` exactly, for every input
    (Beznosikov et al., 2023). With error feedback, use ``shrunk(randk(...))``. Wire
    cost: k values in the input's dtype, plus 8 bytes for the seed from which the
    decoder regenerates the indices.

    Parameters
    ----------
    fraction : float, optional
        Fraction of the entries to keep, in (0, 1]; rounded up to at least one entry.
    k : int, optional
        Number of entries to keep, instead of ``fraction``.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(RandK(k=2), x)
    tensor([0., 0., 1., 4.])
    """

    name: ClassVar[str] = "randk"
    example_specs: ClassVar[tuple[str, ...]] = ("randk(fraction=0.01)",)
    kind: ClassVar[Kind] = SEEDED

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the second moment d/k (Beznosikov et al., 2023)."""
        d = math.prod(shape)
        k = self.count(d)
        return Exact() if k == d else Unbiased(d / k)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Draw the indices from a seed, and send the seed with the values."""
        flat = check_input(self.name, x).reshape(-1)
        d = flat.numel()
        k = self.count(d)
        check_scaling_overflow(self.name, flat, d / k if k else 1.0)
        seed = draw_seed(rng, "subset")
        values = flat[Rng(seed).subset(k, d, flat.device)]
        return build_payload(SEEDED, x, seed=torch.tensor([seed]), values=values), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Regenerate the indices from the seed and scatter the values."""
        return _scatter(payload, RandK.addend(payload))

    @classmethod
    def addend(cls, payload: Payload) -> Sparse:
        """Return a sparse term, so that only the kept entries are accumulated."""
        seed, values = read_seed(payload), payload.tensor("values")
        d, k = payload.numel, values.numel()
        require_valid(k <= d and (k > 0 or d == 0), payload, f"{k} values")
        scaled = values.to(working_dtype(payload.dtype)) * (d / k if k else 1.0)
        require_valid(bool(torch.isfinite(scaled).all()), payload, "scaling overflows")
        indices = Rng(seed).subset(k, d, values.device)
        return Sparse(cast_and_clip(payload, scaled), indices)
