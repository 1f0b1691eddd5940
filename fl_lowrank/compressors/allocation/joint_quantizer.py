"""Tensors rounded by one step: some matrices by their factors, all else by entries.

What a bit is worth follows from the step. One more for a number makes its error a
quarter: at an error of ``step^2 / 12`` it saves ``2 ln 2`` times that, and more where
most levels are zero. A component of a matrix is sent if it saves more than its bits are
worth, and a matrix by its factors if error and bits together then cost less than those
of its entries. What the components of a `WideMatrix` leave is sent by entries, too.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import accumulate, groupby

import torch
from torch import Tensor

from ...numerics.entries import (
    integers_up_to,
    kth_largest,
    largest_magnitude,
    places_of,
    reaching,
    working_dtype,
)
from ...numerics.partial_sums import add_all
from ...types import Coding, Field, Payload, check_input
from ...wire import payloads
from ..combinators.induced import INDUCED
from ..common import addend
from ..quantization.sparse_dithering import LEVELS
from .joint_payload import JOINT
from .matrix_components import (
    ALONE,
    REST_NEAR,
    Floats,
    Piece,
    Sent,
    WideMatrix,
    costs_of_entries,
    matrices_of,
    most_components,
    sample_of,
)

#: Numbers that are needed one by one, so that to pack them is of no use.
_FACTORS = replace(LEVELS, hasty=True)
#: Steps that entries of a rest reach at least where they fill a size. At equal sizes,
#: errors hardly differ from 0.7 to 1.1.
_LEAST_NEAR = 0.7
#: Their number is corrected so often. It grows with their bytes to this power: the more
#: there are, the nearer is the next one, and the fewer bits tell its place.
_CORRECTIONS, _GROWTH = 2, 1.2
_LEAST_STEP = 2.0**-23  # times the largest entry; or the precision of the dtype
_NEAR = 0.500001  # steps: a little more than half, so that no level is zero
_LARGEST_FACTOR = 1e30  # of float32
_LEAST_PEAK = 2.0**-30  # of numbers whose squares float32 holds, with those of a step


class JointQuantizer:
    """Tensors of one dtype and device; usual ones are not copied.

    Parameters
    ----------
    tensors : sequence of Tensor
        At least one.

    Attributes
    ----------
    peak : float
        Their largest magnitude; 0 if they are all zero, or empty.
    num_bytes : int
        What they take.

    Raises
    ------
    InputError
        If an entry is not finite.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        first, self._count = tensors[0], sum(x.numel() for x in tensors)
        self._shape = tuple(first.shape) if len(tensors) == 1 else (self._count,)
        self._dtype, self.num_bytes = first.dtype, self._count * first.itemsize
        # Only one that holds entries has a place of its own.
        parts = list(_parts([x for x in tensors if x.numel()] or tensors[:1]))
        top = torch.stack([largest_magnitude(x) for x in parts]).max()
        self.peak = float(top)
        if not (first.is_floating_point() and math.isfinite(self.peak)):
            for x in tensors:
                check_input("waterfill", x)
        top = top.to(working_dtype(first.dtype))
        parts = [x.to(top.dtype) for x in parts]
        self._nothing, self._unit = parts[0].reshape(-1)[:0], 1.0
        # Squares of others could vanish or overflow; usual numbers need no copy.
        if self.peak > 0.0 and not _LEAST_PEAK < self.peak < 1.0 / _LEAST_PEAK:
            # Divided by a tensor: CUDA would multiply by the reciprocal of a Python
            # number, which is infinite for subnormal ones.
            parts, self._unit = [x / top for x in parts], self.peak
        begins = accumulate((x.numel() for x in parts), initial=0)
        self._pieces = [Piece(*piece) for piece in zip(begins, parts, strict=False)]
        # Singular values may be larger than the dtype allows.
        most = torch.finfo(top.dtype).max / (4.0 * math.sqrt(self._count or 1))
        self._matrices = matrices_of(
            [x for x in self._pieces if x.entries.dim() > 1 and 0.0 < self.peak < most]
        )

    @property
    def steps(self) -> tuple[float, float]:
        """The finest step of use, and the coarsest one at which anything is left.

        Factors of a matrix may be larger than its entries, and have no more digits.
        """
        info = torch.finfo(self._dtype)
        finest = max(info.eps, _LEAST_STEP) * self.peak
        coarsest = 2.0 * math.sqrt(self._count) * self.peak
        smallest = info.smallest_normal * info.eps  # number that the dtype has
        return max(finest, smallest), min(coarsest, sys.float_info.max)

    def _internal_step(self, step: float) -> float:
        """Clamp a step to `steps`, and convert it to the scale of the pieces."""
        finest, coarsest = self.steps
        return min(max(step, finest), coarsest) / self._unit if self.peak > 0.0 else 1.0

    @cached_property
    def rms(self) -> float:
        """Root mean square of their entries."""
        norms = [torch.linalg.vector_norm(x.entries) for x in self._pieces]
        norm = float(torch.linalg.vector_norm(torch.stack(norms)))
        return norm / math.sqrt(self._count or 1) * self._unit

    def error(self, payload: Payload) -> float:
        """Give the normalised squared error of a message."""
        factor = 1.0 / self._unit
        if math.isinf(factor):  # for the smallest numbers of all
            return factor
        rest = torch.cat([x.entries.reshape(-1) for x in self._pieces])
        if factor > _LARGEST_FACTOR:
            rest = rest.to(torch.float64)
        whole = torch.linalg.vector_norm(rest)
        add_all([(addend(payload), -factor)], rest.view(self._shape))
        return float(torch.linalg.vector_norm(rest) / whole) ** 2

    def payload(
        self, step: float, units: Sequence[int] = (), room: float | None = None
    ) -> Payload:
        """Round by a step, in the units of the tensors.

        Parameters
        ----------
        step : float
            Distance of levels.
        units : sequence of int
            Of pieces of the vector, their sizes and what they are measured in.
        room : float, optional
            Bytes to fill with entries of what components leave, where a matrix leaves
            any; else those are sent that reach `REST_NEAR` steps.
        """
        step = self._internal_step(step)
        sent = [x for matrices in self._matrices for x in matrices.factors(step)]
        sent.sort(key=lambda x: x.piece.begin)
        exact = torch.cat([self._nothing, *(x.short.reshape(-1) for x in sent)])
        rounded = exact.round()
        scale = _gain(exact, rounded) * step
        rows = torch.cat([*(x.long.reshape(-1) for x in sent), rounded])
        levels = _levels(rows, scale * self._unit)
        near = REST_NEAR if room is None else _LEAST_NEAR
        places, entries = self._entries(sent, scale, step, near)
        if not any(x.source.leaves_rest for x in sent):
            return self._joint(units, step, sent, levels, places, entries)
        first = self._joint(units, step, sent, levels, places[:0], self._nothing)
        rest_of = partial(self._joint, units, step, (), _levels(self._nothing, 0.0))
        if room is not None:
            room -= len(payloads.pack(first))
            places, entries = _filling(room, rest_of, places, entries)
        parts = first, rest_of(places, entries)
        # Every release can read a sum of two payloads.
        fields = {
            name: Field(Coding.NESTED, part)
            for name, part in zip(INDUCED.fields, parts, strict=True)
        }
        return Payload(INDUCED, self._shape, self._dtype, fields)

    def _joint(
        self,
        units: Sequence[int],
        step: float,
        sent: Sequence[Sent],
        factors: dict[str, Field],
        places: Tensor,
        entries: Tensor,
    ) -> Payload:
        """Put matrices, and entries beside them, into one payload."""
        numbers, end = list[int](), 0
        for piece, long, *_ in sent:
            numbers += [piece.begin - end, *piece.entries.shape, len(long)]
            end = piece.end
        count = factors["levels"].tensor.numel()
        inner = Payload(_FACTORS, (count,), self._nothing.dtype, factors)
        levels = entries.round()
        # A mean of x_i / k_i: beyond the peak by rounding alone.
        scale = min(_gain(entries, levels) * step * self._unit, self.peak)
        fields = {
            "matrices": Field(Coding.VARINTS, torch.tensor(numbers, dtype=torch.int64)),
            "units": Field(Coding.VARINTS, torch.tensor(units, dtype=torch.int64)),
            "factors": Field(Coding.NESTED, inner),
            "indices": Field(Coding.INDICES, places),
            **_levels(levels, scale),
        }
        return Payload(JOINT, self._shape, self._dtype, fields)

    def _entries(
        self, sent: Sequence[Sent], scale: float, step: float, rest_near: float
    ) -> tuple[Tensor, Tensor]:
        """Find entries to send beside matrices, or of what some of these leave.

        Gives their places, and them in steps. Those of a rest reach ``rest_near``.
        """
        all_places, all_found = [self._nothing.to(torch.int64)], [self._nothing]
        for begin, piece, near in self._rest(sent, scale, rest_near):
            places, found = reaching(piece, piece.new_tensor(near * step))
            all_places.append(places + begin)
            all_found.append(found)
        return torch.cat(all_places), torch.cat(all_found).div_(step)

    def _rest(
        self, sent: Sequence[Sent], scale: float, rest_near: float
    ) -> Iterator[tuple[int, Tensor, float]]:
        """Give what is beside the matrices that are sent, and what wide ones leave.

        Each piece comes with its place, and the steps that its entries must reach.
        Places count the matrices only if one leaves a rest.
        """
        sent_of, pieces = {x.piece.begin: x for x in sent}, self._pieces
        if not any(x.source.leaves_rest for x in sent):
            pieces = [x for x in pieces if x.begin not in sent_of]

        def run(piece: Piece) -> int:
            """Let small neighbours be searched as one: a GPU waits for each search."""
            is_small = piece.begin not in sent_of and piece.entries.numel() <= ALONE
            return -1 if is_small else piece.begin

        begin = 0
        for _, same in groupby(pieces, run):
            parts = list(same)
            found = sent_of.get(parts[0].begin)
            if found is None:
                yield begin, _joined([x.entries for x in parts]), _NEAR
            elif isinstance(found.source, WideMatrix):
                at = begin
                for part in found.source.rest(
                    found.long, found.short.round().mul_(scale)
                ):
                    yield at, part, rest_near
                    at += len(part)
            begin += sum(x.entries.numel() for x in parts)

    def estimated_bytes(self, step: float, *, low_rank: bool = True) -> float:
        """Estimate the size of a message; or of one that sends no matrix by factors."""
        return sum(self.estimated_parts(step, low_rank=low_rank))

    def estimated_parts(
        self, step: float, *, low_rank: bool = True
    ) -> tuple[float, float]:
        """Estimate the sizes of what is sent by factors, and of entries."""
        step, by_factors, by_entries = self._internal_step(step), 0.0, 0.0
        for same in self._matrices:
            more = same.bits(step) if low_rank else (0.0, same.bits_of_entries(step))
            by_factors, by_entries = by_factors + more[0], by_entries + more[1]
        count, sample = self._beside
        (each,), _ = costs_of_entries(sample[None] / step)
        return by_factors / 8.0, (by_entries + count * float(each)) / 8.0

    def find(self, step: float) -> bool:
        """Look for more components, if a message of this step needs them."""
        step = self._internal_step(step)
        found = [matrices.find(step) for matrices in self._matrices]
        return any(found)

    @cached_property
    def _beside(self) -> tuple[int, Floats]:
        """The number of entries that are in no matrix, and some of them."""
        matrices = {x.begin for same in self._matrices for x in same.pieces}
        others = [x.entries for x in self._pieces if x.begin not in matrices]
        beside = _joined(others or [self._nothing])
        return len(beside), sample_of(beside)


def _parts(tensors: Sequence[Tensor]) -> Iterator[Tensor]:
    """Give matrices that may be sent by factors, and all between two as one vector."""
    between = list[Tensor]()
    for x in map(Tensor.detach, tensors):
        if x.dim() > 1 and most_components(len(x), x.numel() // max(len(x), 1)) > 0:
            if between:
                yield _joined(between)
            yield x.reshape(len(x), -1)
            between = []
        else:
            between.append(x)
    if between:
        yield _joined(between)


def _joined(tensors: Sequence[Tensor]) -> Tensor:
    """Give the entries of tensors as one vector; those of a single one stay there."""
    parts = [x.reshape(-1) for x in tensors]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def relative_payload(tensors: Sequence[Tensor], step: float) -> Payload:
    """Round tensors by a step that is in units of nearly the rms of each."""
    most = math.log2(torch.finfo(check_input("waterfill", tensors[0]).dtype).max)
    norms = [torch.linalg.vector_norm(x, dtype=torch.float64) for x in tensors]
    scaled, pieces = list[Tensor](), list[int]()
    for x, norm in zip(tensors, torch.stack(norms).tolist(), strict=True):
        if not math.isfinite(norm):
            check_input("waterfill", x)
            norm = torch.finfo(x.dtype).max  # squares of float64 may overflow
        exponent = math.log2(norm / math.sqrt(x.numel())) if norm > 0.0 else 0.0
        unit = round(2.0 * min(max(exponent, 1.0 - most), most - 1.0))
        scaled.append(x.detach() / 2.0 ** (unit / 2))
        if pieces and pieces[-1] == unit:
            pieces[-2] += x.numel()
        else:
            pieces += [x.numel(), unit]
    return JointQuantizer(scaled).payload(step, pieces)


def _levels(levels: Tensor, scale: float) -> dict[str, Field]:
    """Give the fields of numbers that are so many times a scale."""
    most = int(largest_magnitude(levels))
    integers = levels.to(integers_up_to(most))  # narrow ones are coded faster
    return {
        "scale": Field(Coding.RAW, torch.tensor([scale], dtype=torch.float64)),
        "levels": Field(Coding.SYMBOLS, integers),
    }


def _filling(
    room: float,
    message: Callable[[Tensor, Tensor], Payload],
    places: Tensor,
    entries: Tensor,
) -> tuple[Tensor, Tensor]:
    """Choose the largest entries whose message has nearly so many bytes, or all."""
    magnitudes, chosen = entries.abs(), (places, entries)
    for _ in range(_CORRECTIONS):
        size = len(payloads.pack(message(*chosen)))
        count = int(len(chosen[0]) * (max(room, 0.0) / size) ** _GROWTH)
        if count >= len(entries):
            return places, entries
        if not count:
            return places[:0], entries[:0]
        those = places_of(magnitudes >= kth_largest(magnitudes, count))
        chosen = places[those], entries[those]
    return chosen


def _gain(x: Tensor, levels: Tensor) -> float:
    """Factor of the levels that is nearest to what they stand for."""
    wide = levels.to(torch.float64)
    cross, energy = torch.stack((wide.dot(x.to(wide)), wide.dot(wide))).tolist()
    return cross / energy if energy > 0.0 else 0.0
