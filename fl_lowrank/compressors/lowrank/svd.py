"""The base classes of low-rank matrix compressors, and `Svd`.

A tensor is viewed as an m x n matrix (see `matrix_shape`) and sent as the factors
``left`` (m, r) and ``right`` (n, r), with ``C(x) = left right^T``. Each factor has
orthogonal columns, and matching columns have equal norms, so a quantizer chained with
``>>`` can use a single step for all values.

Wire cost: ``r (m + n)`` values in the input's dtype. If that is at least ``m n``, the
tensor is sent uncompressed.

References
----------
C. Eckart, G. Young, "The approximation of one matrix by another of lower rank",
Psychometrika 1936.
"""

import math
from abc import abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import (
    largest_magnitude,
    normalised,
    require_real,
    working_dtype,
)
from ...numerics.linalg import squared_norm, truncated_svd
from ...numerics.partial_sums import Addend, Factors
from ...numerics.products import exact_product
from ...rng import Rng
from ...types import (
    Coding,
    Contractive,
    Exact,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
    check_input,
)
from ..common import (
    build_payload,
    cast_and_reshape,
    cast_if_finite,
    check_scaling_overflow,
    require_valid,
)
from ..dense import dense_payload
from .matrix_shape import as_matrix, matrix_shape
from .ranks import Ranked

LOWRANK = Kind(
    6, "lowrank", ("left", "right"), (Coding.RAW, Coding.RAW), inner=("left", "right")
)


def _read_factors(payload: Payload) -> tuple[Tensor, Tensor]:
    left, right = payload.tensor("left"), payload.tensor("right")
    m, n = matrix_shape(payload.shape)
    rank = left.numel() // m if m else 0
    require_valid(
        left.numel() == rank * m
        and right.numel() == rank * n
        and rank * (m + n) < m * n,
        payload,
        f"factors of {left.numel()} and {right.numel()} values",
    )
    work = working_dtype(payload.dtype)
    return left.to(work).reshape(m, rank), right.to(work).reshape(n, rank)


@dataclass(frozen=True)
class LowRank(Ranked):
    """Base class of matrix factorizations: payload format, decoding and guarantee.

    See `Ranked` for how the rank is selected.
    """

    @staticmethod
    def column_cost(shape: Shape) -> int:
        """Return m + n, the number of values in one column of each factor."""
        return sum(matrix_shape(shape))

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the fraction r / min(m, n) of the squared norm that rank r keeps."""
        rank = self.columns(shape)
        if not self.pays(shape, rank):
            return Exact()
        return Contractive(rank / min(matrix_shape(shape)))

    def inner_shapes(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the shapes of both flat factors, or of the tensor if it is smaller."""
        m, n = matrix_shape(shape)
        rank = self.columns(shape)
        return ((m * rank,), (n * rank,)) if self.pays(shape, rank) else ((m * n,),)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Factorize the matrix, after scaling it to avoid overflow."""
        check_input(self.name, x)
        shape = tuple(x.shape)
        rank = self.columns(shape)
        if not self.pays(shape, rank):
            return dense_payload(x.detach()), state
        # The product of the factors' norms is at most the sum of the singular values,
        # and a chained compressor may double each factor.
        room = 4.0 * math.sqrt(x.numel() * min(matrix_shape(shape)))
        check_scaling_overflow(self.name, x.to(working_dtype(x.dtype)), room)
        matrix, peak = normalised(as_matrix(x.detach()))
        left, right, state = self.factorise(matrix, rank, state, rng)
        if not self.pays(shape, left.shape[1]):
            return dense_payload(x.detach()), state
        # Split the scale between the factors, so that neither overflows its dtype.
        root = peak**0.5
        fields = {
            name: cast_if_finite(factor * root, x.dtype).reshape(-1)
            for name, factor in (("left", left), ("right", right))
        }
        return build_payload(LOWRANK, x, **fields), state

    @abstractmethod
    def factorise(
        self, matrix: Tensor, rank: int, state: State, rng: Rng
    ) -> tuple[Tensor, Tensor, State]:
        """Return the factors ``left`` (m, r) and ``right`` (n, r), and the state."""

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply the factors."""
        left, right = _read_factors(payload)
        return cast_and_reshape(payload, exact_product(left, right.T, left.dtype))

    @classmethod
    def addend(cls, payload: Payload) -> Addend:
        """Return the factors unmultiplied, unless their product may need clipping."""
        left, right = _read_factors(payload)
        peaks = [float(largest_magnitude(f)) for f in (left, right)]
        if left.shape[1] * math.prod(peaks) <= torch.finfo(payload.dtype).max:
            return Factors(left, right)
        return super().addend(payload)


@dataclass(frozen=True)
class ByEnergy(LowRank):
    """Base class of factorizations that can select their rank by retained energy.

    Parameters
    ----------
    energy : float, optional
        Fraction of the squared norm that every message retains, in (0, 1), as an
        alternative to the parameters of `Ranked`. The smallest sufficient rank is used.
        If that rank would not reduce the size, the tensor is sent uncompressed.
    """

    energy: float | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.energy is not None and not 0.0 < self.energy < 1.0:
            msg = f"{self.name}: expected an energy in (0, 1), found {self.energy}"
            raise SettingError(msg)

    def ways(self) -> dict[str, float | None]:
        """Return the mutually exclusive parameters that determine the rank."""
        return {**super().ways(), "energy": self.energy}

    def columns(self, shape: Shape) -> int:
        """Return the rank; with ``energy`` it depends on the data, so return 1."""
        return 1 if self.energy is not None else super().columns(shape)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the guarantee, which is ``Contractive(energy)`` if that is set."""
        if self.energy is None or not self.pays(shape, 1):
            return super().guarantee(shape)
        return Contractive(self.energy)

    def inner_shapes(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the factor shapes; with ``energy``, the tensor's size as a bound."""
        if self.energy is None:
            return super().inner_shapes(shape)
        return ((math.prod(shape),),)

    def _widen(self, matrix: Tensor) -> Tensor:
        """Convert to float64 if rounding in long sums could break ``energy``."""
        rounding = max(matrix.shape) * torch.finfo(matrix.dtype).eps
        is_long = self.energy is not None and rounding > 1.0 - self.energy
        return matrix.double() if is_long else matrix

    def allowed(self, matrix: Tensor) -> float | None:
        """Return the squared error that ``energy`` allows, or None for a fixed rank."""
        if self.energy is None:
            return None
        return (1.0 - self.energy) * squared_norm(matrix)


@dataclass(frozen=True)
class Svd(ByEnergy):
    """Truncated singular value decomposition: the best approximation of its rank.

    Guarantee: ``Contractive(r / min(m, n))``, attained for a flat spectrum (Eckart and
    Young, 1936), or ``Contractive(energy)`` if ``energy`` is set. Both hold for every
    message. ``svd(...) >> c`` is contractive if the error of ``c`` is small; see
    `chained`. Wire cost: r (m + n) values. Time: O(m n min(m, n)).

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([[1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])  # of rank 1
    >>> received(Svd(rank=1), x).round()
    tensor([[1., 2.],
            [2., 4.],
            [3., 6.]])
    """

    name: ClassVar[str] = "svd"
    example_specs: ClassVar[tuple[str, ...]] = ("svd(rank=4)", "svd(rank=16)")
    kind: ClassVar[Kind] = LOWRANK
    norm_nonincreasing: ClassVar[bool] = True

    def chained(self, shape: Shape, error: float, unbiased: bool) -> Guarantee | None:
        """Return the guarantee for compressed factors ``L + A`` and ``R + B``.

        Let q >= r / min(m, n) be the kept share of ``|x|^2``. The columns of L and of
        R are orthogonal, of lengths s_i^(1/2) in both. So ``|A R^T|^2``, and likewise
        ``|L B^T|^2``, is at most ``error s_1 sum s_i <= error q |x|^2 (1 + sqrt r) /
        2``, and ``|A B^T| <= error sqrt(q r) |x|``. Only the last product is not
        orthogonal to the truncated part.
        """
        del unbiased
        rank = self.columns(shape)
        if self.energy is not None or not self.pays(shape, rank):
            return None
        q = rank / min(matrix_shape(shape))
        single = math.sqrt(error * (1.0 + math.sqrt(rank)) / 2.0)
        double = error * math.sqrt(rank)
        delta = q * (1.0 - (2.0 * single + double) ** 2)
        delta -= 2.0 * double * math.sqrt(q * (1.0 - q))
        return Contractive(delta) if delta > 0.0 else None

    def factorise(
        self, matrix: Tensor, rank: int, state: State, rng: Rng
    ) -> tuple[Tensor, Tensor, State]:
        """Compute the truncated SVD."""
        del rng
        require_real(self.name, matrix.dtype)
        return *truncated_svd(self._widen(matrix), rank, self.allowed(matrix)), state
