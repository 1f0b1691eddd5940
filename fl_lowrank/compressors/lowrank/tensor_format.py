"""The base class of the tensor decompositions `Tucker` and `TensorTrain`.

A tensor is viewed with at least ``order`` dimensions (see `tensor_shape`): a
convolution kernel keeps its shape, while the dimensions of a matrix or vector are
split. Each dimension in turn is projected onto the leading singular vectors of the
remaining tensor, so the errors of the steps are orthogonal and their squares add up.

Each basis vector is sent scaled to the norm of its component in the tensor, and the
decoder normalizes it again. A given error in any sent value then has the same effect on
the result, as in reverse water-filling, so a quantizer chained with ``>>`` can use a
single step for all values.
"""

import math
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import normalised, working_dtype
from ...numerics.linalg import squared_norm
from ...numerics.products import exact_sqrt, ordered_sum
from ...rng import Rng
from ...types import (
    Compressor,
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
    cast_if_finite,
    check_scaling_overflow,
    require_valid,
)
from ..dense import dense_payload
from .matrix_shape import tensor_shape

#: Smaller errors would be lost in the rounding of the Gram matrices.
MIN_ACCURACY = 1e-6


def unit_columns(a: Tensor, dtype: torch.dtype) -> Tensor:
    """Normalize the columns to unit norm in ``dtype``; zero columns stay zero."""
    wide, _ = normalised(a.to(torch.float64))
    norms = exact_sqrt(ordered_sum(wide.square()))
    return (wide / torch.where(norms > 0.0, norms, 1.0)).to(dtype)


def read_layout(payload: Payload, bonds: int) -> tuple[list[int], list[int]]:
    """Read the N dimensions of the view and the N - ``bonds`` ranks from a payload.

    Raises `WireError` unless all are positive and the dimensions match the payload's
    size.
    """
    numbers = [int(v) for v in payload.tensor("layout").tolist()]
    order = (len(numbers) + bonds) // 2
    dims, ranks = numbers[:order], numbers[order:]
    require_valid(
        len(ranks) == order - bonds
        and order >= 2
        and min(numbers) >= 1
        and math.prod(dims) == payload.numel,
        payload,
        f"a layout of {numbers}",
    )
    return dims, ranks


@dataclass(frozen=True)
class TensorFormat(Compressor):
    """Base class of tensor decompositions: parameters, guarantee and dense fallback.

    Parameters
    ----------
    rank : int, optional
        Maximum rank per dimension (Tucker) or between adjacent cores (tensor train), at
        least 1.
    accuracy : float, optional
        Bound on the relative error ``|C(x) - x| / |x|``, in [1e-6, 1), instead of
        ``rank``. The smallest ranks that meet the bound are used.
    order : int
        Minimum number of dimensions of the view, at least 2.
    """

    composable: ClassVar[bool] = True
    norm_nonincreasing: ClassVar[bool] = True
    #: The payload kind that this decomposition produces.
    kind: ClassVar[Kind]

    rank: int | None = None
    accuracy: float | None = None
    order: int = 3

    def __post_init__(self) -> None:
        if (self.rank is None) == (self.accuracy is None):
            msg = (
                f"{self.name}: expected either rank or accuracy, found rank={self.rank}"
                f" and accuracy={self.accuracy}; write {self.name}(rank=8) or "
                f"{self.name}(accuracy=0.3)"
            )
            raise SettingError(msg)
        if self.rank is not None and self.rank < 1:
            msg = f"{self.name}: expected a rank of at least 1, found {self.rank}"
            raise SettingError(msg)
        if self.accuracy is not None and not MIN_ACCURACY <= self.accuracy < 1.0:
            msg = (
                f"{self.name}: expected an accuracy in [{MIN_ACCURACY}, 1), found "
                f"{self.accuracy}"
            )
            raise SettingError(msg)
        if self.order < 2:
            msg = f"{self.name}: expected an order of at least 2, found {self.order}"
            raise SettingError(msg)

    @staticmethod
    @abstractmethod
    def steps(dims: Shape, most: int) -> list[tuple[int, int]]:
        """Return, for each step, its rank capped at ``most`` and its full rank."""

    @staticmethod
    @abstractmethod
    def sizes(dims: Sequence[int], ranks: Sequence[int]) -> tuple[int, ...]:
        """Return the number of values in each field that can be compressed further."""

    @staticmethod
    @abstractmethod
    def factorise(
        x: Tensor, most: int, allowed: float
    ) -> tuple[list[int], tuple[Tensor, ...]]:
        """Return the ranks, each at most ``most``, and the flattened value fields.

        The ranks are the smallest whose squared error is at most ``allowed``. ``x`` is
        a float64 tensor in the shape of the view.
        """

    def _plan(self, shape: Shape) -> tuple[Shape, list[tuple[int, int]]] | None:
        """Return the view and its steps, or None if the tensor is sent uncompressed."""
        dims = tensor_shape(shape, self.order)
        count = math.prod(dims)
        if len(dims) < 2 or count == 0:
            return None
        # With ``accuracy`` the ranks depend on the data; check that at least rank 1
        # would reduce the size.
        steps = self.steps(dims, self.rank or 1)
        if sum(self.sizes(dims, [rank for rank, _ in steps])) >= count:
            return None
        return dims, steps

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the fraction of the squared norm that all steps together retain.

        With ``rank``, each step keeps the r largest of at most b singular values, so
        ``delta`` is the product of all r / b.
        """
        plan = self._plan(shape)
        if plan is None:
            return Exact()
        if self.accuracy is not None:
            return Contractive(1.0 - self.accuracy**2)
        return Contractive(math.prod(rank / bound for rank, bound in plan[1]))

    def inner_shapes(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the field shapes; with ``accuracy``, the tensor's size as a bound."""
        plan = self._plan(shape)
        if plan is None or self.accuracy is not None:
            return ((math.prod(shape),),)
        dims, steps = plan
        return tuple((n,) for n in self.sizes(dims, [rank for rank, _ in steps]))

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Decompose the tensor in float64, after scaling it to avoid overflow."""
        del rng
        check_input(self.name, x)
        shape = tuple(x.shape)
        plan = self._plan(shape)
        if plan is None:
            return dense_payload(x.detach()), state
        dims, _ = plan
        work = working_dtype(x.dtype)
        # No component exceeds the tensor's norm; a chained compressor may double it.
        check_scaling_overflow(self.name, x.to(work), 4.0 * math.sqrt(x.numel()))
        scaled, peak = normalised(x.detach().to(torch.float64))
        allowed = (self.accuracy or 0.0) ** 2 * squared_norm(scaled)
        most = x.numel() if self.rank is None else self.rank
        ranks, parts = self.factorise(scaled.reshape(dims), most, allowed)
        if sum(part.numel() for part in parts) >= x.numel():
            return dense_payload(x.detach()), state
        fields = {"layout": torch.tensor([*dims, *ranks])}
        for name, part in zip(self.kind.inner, parts, strict=True):
            fields[name] = cast_if_finite((part * peak).to(work), x.dtype)
        return build_payload(self.kind, x, **fields), state
