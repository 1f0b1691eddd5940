"""Accumulation of payloads into a dense sum, without densifying each where possible.

Messages are summed in three stages, so that one invalid message cannot corrupt the sum.
First, each payload is validated and converted to an `Addend`. Second, addends of the
same type are merged, which can fail only for sums of sketches. Third, they are added to
the sum, which cannot fail.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import ClassVar, Self

import torch
from torch import Tensor

from ..codecs.packed_symbols import PackedSymbols, add_values
from .entries import working_dtype
from .products import product, product_dtype

#: Number of entries converted to the sum's dtype at a time.
_SLICE = 2**18

type Weighted = tuple[Addend, float]


@dataclass(frozen=True)
class SegmentScales:
    """A factor for each of the tensors that a flat vector concatenates.

    Attributes
    ----------
    ends, factors : Tensor
        The end offset of each tensor, and its factor in float64.
    """

    ends: Tensor
    factors: Tensor

    def at(self, places: Tensor) -> Tensor:
        """Return the factor of each flat index."""
        return self.factors[torch.searchsorted(self.ends, places, right=True)]


class Addend(ABC):
    """A validated payload, ready to be added to a float tensor of the same shape."""

    #: True if the values added are bit-identical to the payload's decoded tensor.
    exact: ClassVar[bool] = True
    #: True if `squared_norm` is available before summation.
    has_known_norm: ClassVar[bool] = True

    @property
    def num_bytes(self) -> int:
        """The size in bytes of the arrays held until the addend is accumulated."""
        return sum(array.nbytes for array in vars(self).values())

    @abstractmethod
    def squared_norm(self) -> float:
        """Squared Euclidean norm of the addend; infinite if float64 overflows."""

    @abstractmethod
    def scaled(self, factor: float) -> Addend:
        """Return this addend multiplied by ``factor``."""

    def scaled_by_segment(self, scales: SegmentScales) -> Addend:
        """Return this addend with each segment multiplied; by default, densely."""
        values = torch.zeros(int(scales.ends[-1]), dtype=torch.float64)
        add_all([(self, 1.0)], values)
        segments = values.tensor_split(scales.ends[:-1])
        for segment, factor in zip(segments, scales.factors, strict=True):
            segment.mul_(factor)
        return Dense(values)

    @classmethod
    def merged(cls, parts: Sequence[tuple[Self, float]]) -> Sequence[Weighted]:
        """Merge weighted addends of this type for one tensor, where that is useful."""
        return parts

    @classmethod
    @abstractmethod
    def add_many(cls, parts: Sequence[tuple[Self, float]], out: Tensor) -> None:
        """Add the weighted addends to ``out``, in place."""


@dataclass(frozen=True)
class Entries(Addend):
    """Base class of addends that hold explicit values, one per affected entry."""

    values: Tensor

    def squared_norm(self) -> float:
        """See `Addend`."""
        values = self.values
        if not values.is_floating_point():  # PyTorch has no norm for integer tensors
            values = values.to(torch.float64)
        return float(torch.linalg.vector_norm(values, dtype=torch.float64)) ** 2

    def scaled(self, factor: float) -> Self:
        """See `Addend`."""
        return replace(self, values=self.values * factor)


@dataclass(frozen=True)
class Dense(Entries):
    """A dense addend: ``values`` has the shape of the sum."""

    @classmethod
    def add_many(cls, parts: Sequence[tuple[Self, float]], out: Tensor) -> None:
        """See `Addend`."""
        for part, weight in parts:
            if part.values.numel() <= _SLICE:
                out.add_(part.values.to(out), alpha=weight)
                continue
            # Add in slices, since a full copy in the sum's dtype may be twice as large.
            pieces = torch.split(part.values.reshape(-1), _SLICE)
            places = torch.split(out.view(-1), _SLICE)
            for piece, place in zip(pieces, places, strict=True):
                place.add_(piece.to(out), alpha=weight)


@dataclass(frozen=True)
class Sparse(Entries):
    """A sparse addend: values at distinct ``indices`` of the flattened sum."""

    indices: Tensor

    def scaled_by_segment(self, scales: SegmentScales) -> Sparse:
        """See `Addend`."""
        factors = scales.at(self.indices).to(self.values.dtype)
        return replace(self, values=factors.mul_(self.values))

    @classmethod
    def add_many(cls, parts: Sequence[tuple[Self, float]], out: Tensor) -> None:
        """See `Addend`."""
        flat = out.view(-1)
        for part, weight in parts:
            values = part.values.to(out)
            # Four times faster than index_add_ if the sum does not fit in the cache.
            flat.scatter_add_(
                0,
                part.indices.to(out.device),
                values if weight == 1.0 else values * weight,
            )


@dataclass(frozen=True)
class Coded(Addend):
    """A quantized addend: packed symbols, and the values that they represent.

    Attributes
    ----------
    symbols : PackedSymbols
        The symbols of all entries.
    core, others : Tensor
        The values of the core symbols and of the outliers; see `PackedSymbols.values`.
    """

    symbols: PackedSymbols
    core: Tensor
    others: Tensor

    def squared_norm(self) -> float:
        """See `Addend`."""
        return self.symbols.squared_norm(self.core, self.others)

    def scaled(self, factor: float) -> Coded:
        """See `Addend`."""
        return replace(self, core=self.core * factor, others=self.others * factor)

    @classmethod
    def add_many(cls, parts: Sequence[tuple[Self, float]], out: Tensor) -> None:
        """See `Addend`."""
        dtype = working_dtype(out.dtype)  # NumPy does the addition and has no bfloat16
        values = [
            (
                part.symbols,
                part.core.to(dtype) * weight,
                part.others.to(dtype) * weight,
            )
            for part, weight in parts
        ]
        add_values(values, out.view(-1))


@dataclass(frozen=True)
class Factors(Addend):
    """A low-rank addend; many of them are accumulated by a single matrix product.

    Attributes
    ----------
    left, right : Tensor
        (m, r) and (n, r); all entries of ``left right^T`` are finite in float64.
    """

    exact: ClassVar[bool] = False

    left: Tensor
    right: Tensor

    def squared_norm(self) -> float:
        """See `Addend`."""
        left, right = self.left.to(torch.float64), self.right.to(torch.float64)
        # Rounding may make the sum a little negative.
        return max(float(((left.T @ left) * (right.T @ right)).sum()), 0.0)

    def scaled(self, factor: float) -> Factors:
        """See `Addend`."""
        return replace(self, left=self.left * factor)

    @classmethod
    def add_many(cls, parts: Sequence[tuple[Self, float]], out: Tensor) -> None:
        """See `Addend`."""
        lefts = [part.left.to(out) * weight for part, weight in parts]
        rights = [part.right.to(out) for part, _ in parts]
        left = torch.cat(lefts, 1) if len(parts) > 1 else lefts[0]
        right = torch.cat(rights, 1) if len(parts) > 1 else rights[0]
        (m, _), (n, _) = left.shape, right.shape
        if product_dtype(out) == out.dtype:
            out.view(m, n).addmm_(left, right.T)
        else:
            out.view(m, n).add_(product(left, right.T))


@dataclass(frozen=True)
class LowRankPlusSparse(Addend):
    """Low-rank matrices plus entries, for a vector that concatenates several tensors.

    Attributes
    ----------
    matrices : tuple
        For each matrix, its offset in the flattened sum and its factors.
    entries : Addend
        The entries of the entire vector that are added to the matrices.
    """

    exact: ClassVar[bool] = False

    matrices: tuple[tuple[int, Factors], ...]
    entries: Addend

    @property
    def num_bytes(self) -> int:
        """See `Addend`."""
        return self.entries.num_bytes + sum(f.num_bytes for _, f in self.matrices)

    def squared_norm(self) -> float:
        """See `Addend`."""
        factors = sum(factors.squared_norm() for _, factors in self.matrices)
        return self.entries.squared_norm() + factors

    def scaled(self, factor: float) -> LowRankPlusSparse:
        """See `Addend`."""
        matrices = tuple((begin, f.scaled(factor)) for begin, f in self.matrices)
        return LowRankPlusSparse(matrices, self.entries.scaled(factor))

    def scaled_by_segment(self, scales: SegmentScales) -> LowRankPlusSparse:
        """See `Addend`; each matrix is one of the segments."""
        matrices = tuple(
            (begin, factors.scaled(float(scales.at(torch.tensor(begin)))))
            for begin, factors in self.matrices
        )
        return LowRankPlusSparse(matrices, self.entries.scaled_by_segment(scales))

    @classmethod
    def add_many(cls, parts: Sequence[tuple[Self, float]], out: Tensor) -> None:
        """See `Addend`."""
        add_all([(part.entries, weight) for part, weight in parts], out)
        alike: dict[tuple[int, int, int], list[tuple[Factors, float]]] = {}
        for part, weight in parts:
            for begin, factors in part.matrices:
                place = begin, len(factors.left), len(factors.right)
                alike.setdefault(place, []).append((factors, weight))
        flat = out.view(-1)
        for (begin, m, n), same in alike.items():
            Factors.add_many(same, flat[begin : begin + m * n].view(m, n))


def merge_addends(parts: Sequence[Weighted]) -> list[Weighted]:
    """Merge the addends for one tensor, grouping them by type.

    Raises
    ------
    SketchError
        If a sum of sketches cannot be decoded, even though each sketch alone can.
    """
    alike: dict[type[Addend], list[Weighted]] = {}
    for part in parts:
        alike.setdefault(type(part[0]), []).append(part)
    return [joint for cls, same in alike.items() for joint in cls.merged(same)]


def add_all(parts: Sequence[Weighted], out: Tensor) -> None:
    """Add merged, weighted addends to a float tensor, in place."""
    total = out.contiguous()  # usually ``out`` itself
    for cls, same in groupby(parts, lambda part: type(part[0])):
        cls.add_many(list(same), total)
    if total is not out:
        out.copy_(total)
