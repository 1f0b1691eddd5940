"""Quantization of many tensors with one step, as low-rank factors or entrywise.

The choices minimize a rate-distortion cost, in which the price of a bit follows from
the step. One more bit for a value divides its squared error by four: at an error of
``step^2 / 12``, a bit saves ``2 ln 2`` times that error, and more if most levels are
zero. A singular component of a matrix is sent if it removes more error than the price
of its bits. A matrix is sent as factors if the combined cost of error and bits is lower
than for entrywise quantization. For a `WideMatrix`, the residual of the factors is also
sent entrywise.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import accumulate, groupby

import numpy as np
import torch
from torch import Tensor

from ...numerics.entries import (
    kth_largest,
    largest_magnitude,
    narrowest_int_dtype,
    select_by_magnitude,
    true_indices,
    working_dtype,
)
from ...numerics.partial_sums import add_all
from ...types import Coding, Field, Payload, check_input
from ...wire import payloads
from ..combinators.induced import INDUCED
from ..common import addend
from ..quantization.rounding import PeakNormalized, nearest_levels
from ..quantization.sparse_dithering import LEVELS, levels_payload
from .joint_payload import JOINT
from .matrix_components import (
    MAX_BATCHED_ENTRIES,
    RESIDUAL_THRESHOLD,
    Floats,
    MatrixBatch,
    MatrixFactors,
    Piece,
    WideMatrix,
    batch_matrices,
    estimate_entrywise_cost,
    max_useful_rank,
    sample_of,
)

#: The payload kind for factors. The decoder needs each level, so packing would not
#: help.
_FACTORS = replace(LEVELS, hasty=True)
#: Minimum magnitude, in steps, of the residual entries used to fill a byte budget. At
#: equal message sizes, the error hardly changes between 0.7 and 1.1.
_MIN_RESIDUAL_THRESHOLD = 0.7
#: Number of corrections to the count of residual entries, and the exponent with which
#: the count grows with their bytes. It exceeds 1 because denser indices cost fewer
#: bits.
_CORRECTIONS, _GROWTH = 2, 1.2
_MIN_STEP = 2.0**-23  # relative to the largest entry, unless the dtype is coarser
_ENTRY_THRESHOLD = 0.500001  # in steps; just above half, so that no sent level is zero
#: Above the second fraction of nonzero levels, all entries are sent, without indices.
#: From the first one on, the threshold of residual entries falls towards half a step.
_MAX_SPARSE_DENSITY, _MIN_DENSITY = 1 / 6, 1 / 3
_LARGEST_FACTOR = 1e30  # largest factor that is safe to apply in float32
_MIN_PEAK = 2.0**-30  # squares of such values, and of their steps, fit float32


class JointQuantizer:
    """Quantizes a group of tensors with a shared step, and estimates message sizes.

    The tensors must have the same dtype and device. They are normalized, which needs a
    copy, only if their magnitudes are extreme.

    Parameters
    ----------
    tensors : sequence of Tensor
        One or more tensors.
    saves_time : bool
        Whether fine steps may use faster kinds of payload. If the factors leave many
        entries to send, one level for every entry, without indices, takes a third of
        the time and an eighth of the RAM. For matrices, see `MatrixBatch.limit_rank`.
        The step alone then determines a payload, so that it carries over to other
        shards.

    Attributes
    ----------
    peak : float
        The largest magnitude; 0 if all tensors are zero or empty.
    num_bytes : int
        The uncompressed size of the tensors.

    Raises
    ------
    InputError
        If an entry is not finite.
    """

    def __init__(self, tensors: Sequence[Tensor], *, saves_time: bool = False) -> None:
        self._tensors, self._saves_time = tensors, saves_time
        #: The NMSE of each payload with a dense residual, by that residual's scale.
        self._dense_nmse = dict[float, float]()
        first, self._count = tensors[0], sum(x.numel() for x in tensors)
        self._shape = tuple(first.shape) if len(tensors) == 1 else (self._count,)
        self._dtype, self.num_bytes = first.dtype, self._count * first.itemsize
        # Skip empty tensors, so that every piece has a distinct offset.
        parts = list(
            _split_into_pieces([x for x in tensors if x.numel()] or tensors[:1])
        )
        top = torch.stack([largest_magnitude(x) for x in parts]).max()
        self.peak = float(top)
        if not (first.is_floating_point() and math.isfinite(self.peak)):
            for x in tensors:
                check_input("waterfill", x)
        top = top.to(working_dtype(first.dtype))
        parts = [x.to(top.dtype) for x in parts]
        self._empty, self._unit = parts[0].reshape(-1)[:0], 1.0
        # Normalize only if squares could underflow or overflow, to avoid a copy.
        if self.peak > 0.0 and not _MIN_PEAK < self.peak < 1.0 / _MIN_PEAK:
            # Divide by a tensor: for a Python float, CUDA multiplies by the reciprocal,
            # which is infinite for subnormal values.
            parts, self._unit = [x / top for x in parts], self.peak
        begins = accumulate((x.numel() for x in parts), initial=0)
        self._pieces = [Piece(*piece) for piece in zip(begins, parts, strict=False)]
        # Skip the factorization if singular values could overflow the dtype.
        most = torch.finfo(top.dtype).max / (4.0 * math.sqrt(self._count or 1))
        self._matrices = batch_matrices(
            [x for x in self._pieces if x.entries.dim() > 1 and 0.0 < self.peak < most]
        )

    @property
    def step_range(self) -> tuple[float, float]:
        """The finest useful step, and the coarsest at which anything can be sent.

        The factors of a matrix may be larger than its entries, but are no more precise.
        """
        info = torch.finfo(self._dtype)
        finest = max(info.eps, _MIN_STEP) * self.peak
        coarsest = 2.0 * math.sqrt(self._count) * self.peak
        smallest = info.smallest_normal * info.eps  # smallest positive value
        return max(finest, smallest), min(coarsest, sys.float_info.max)

    def _internal_step(self, step: float) -> float:
        """Clamp a step to `step_range`, and convert it to the scale of the pieces."""
        finest, coarsest = self.step_range
        return min(max(step, finest), coarsest) / self._unit if self.peak > 0.0 else 1.0

    def _batches(self, step: float) -> list[MatrixBatch]:
        """Return the batches that factorize the matrices at an internal step."""
        return [x.limit_rank(step) if self._saves_time else x for x in self._matrices]

    @cached_property
    def rms(self) -> float:
        """The root mean square of all entries."""
        norms = [torch.linalg.vector_norm(x.entries) for x in self._pieces]
        norm = float(torch.linalg.vector_norm(torch.stack(norms)))
        return norm / math.sqrt(self._count or 1) * self._unit

    def known_nmse_of(self, payload: Payload) -> float | None:
        """Return the NMSE of a payload with a dense residual; None for any other."""
        *_, last = (field.value for field in payload.fields.values())
        if isinstance(last, Payload) and last.kind == LEVELS:
            return self._dense_nmse[float(last.tensor("scale"))]
        return None

    def nmse_of(self, payload: Payload) -> float:
        """Return the normalized squared error (NMSE) of a payload for these tensors."""
        if (known := self.known_nmse_of(payload)) is not None:
            return known
        factor = 1.0 / self._unit
        if math.isinf(factor):  # the tensors are subnormal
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
        """Quantize the tensors with the given step, and build the payload.

        Parameters
        ----------
        step : float
            Quantization step, in the units of the tensors.
        units : sequence of int
            For each segment of the vector, its size and the exponent of its unit.
        room : float, optional
            Target message size in bytes, to be filled with residual entries if a matrix
            has a residual. By default, residual entries of at least
            `RESIDUAL_THRESHOLD` steps are sent.
        """
        step, room = self._internal_step(step), None if self._saves_time else room
        sent = [x for batch in self._batches(step) for x in batch.factors(step)]
        sent.sort(key=lambda x: x.piece.begin)
        exact = torch.cat([self._empty, *(x.short.reshape(-1) for x in sent)])
        rounded = exact.round()
        scale = _least_squares_gain(exact, rounded) * step
        rows = torch.cat([*(x.long.reshape(-1) for x in sent), rounded])
        levels = _level_fields(rows, scale * self._unit)
        no_entries = self._empty.to(torch.int64), self._empty
        density = self._estimate_density(sent, step) if self._saves_time else 0.0
        if density > _MIN_DENSITY:
            first = self._build_payload(units, step, sent, levels, *no_entries)
            return self._join(first, self._quantize_residual(first, step))
        near = RESIDUAL_THRESHOLD if room is None else _MIN_RESIDUAL_THRESHOLD
        if density > _MAX_SPARSE_DENSITY:  # so that size and error do not jump later
            ends = (_MAX_SPARSE_DENSITY, _MIN_DENSITY), (near, _ENTRY_THRESHOLD)
            near = float(np.interp(density, *ends))
        places, entries = self._select_entries(sent, scale, step, near)
        if not any(x.source.sends_residual for x in sent):
            # Nearly all entries may be selected. Their scale is fitted in float64, and
            # converting here avoids keeping them and their levels in both precisions.
            entries = entries.to(torch.float64)
            return self._build_payload(units, step, sent, levels, places, entries)
        first = self._build_payload(units, step, sent, levels, *no_entries)
        residual_payload = partial(
            self._build_payload, units, step, (), _level_fields(self._empty, 0.0)
        )
        if room is not None:
            room -= len(payloads.pack(first))
            places, entries = _select_to_fill(room, residual_payload, places, entries)
        return self._join(first, residual_payload(places, entries))

    def _join(self, *parts: Payload) -> Payload:
        """Return the sum of factors and residual, in a form that all releases read."""
        fields = {
            name: Field(Coding.NESTED, part)
            for name, part in zip(INDUCED.fields, parts, strict=True)
        }
        return Payload(INDUCED, self._shape, self._dtype, fields)

    def _estimate_density(self, sent: Sequence[MatrixFactors], step: float) -> float:
        """Estimate the fraction of entries that exceed half a step, after the factors.

        The result is 0 for tensors of extreme magnitude, which stay sparse.
        """
        sources, count = {x.piece.begin: x.source for x in sent}, 0.0
        for begin, x in self._pieces:
            if isinstance(source := sources.get(begin), WideMatrix):
                sample = source.residual_sample
            elif source is None and x.numel():
                sample = sample_of(x.reshape(-1))
            else:
                continue
            count += x.numel() * (abs(sample) > _ENTRY_THRESHOLD * step).mean()
        return count / self._count if count and self._unit == 1.0 else 0.0

    def _quantize_residual(self, factors: Payload, step: float) -> Payload:
        """Quantize all entries that the factors leave; return their levels."""
        rest = torch.cat([x.entries.reshape(-1) for x in self._pieces])
        add_all([(addend(factors), -1.0)], rest)
        x = PeakNormalized.of(rest)
        rounded = nearest_levels(x, step / (x.peak or 1.0))
        scale = min(step * rounded.gain, x.peak)
        payload = levels_payload(rest.view(self._shape), scale, rounded.levels)
        nmse = rounded.nmse * (x.rms * x.peak / self.rms) ** 2
        self._dense_nmse[float(payload.tensor("scale"))] = nmse
        return replace(payload, dtype=self._dtype)

    def _build_payload(
        self,
        units: Sequence[int],
        step: float,
        sent: Sequence[MatrixFactors],
        factors: dict[str, Field],
        places: Tensor,
        entries: Tensor,
    ) -> Payload:
        """Build one payload from low-rank matrices and sparse entries."""
        numbers, end = list[int](), 0
        for piece, long, *_ in sent:
            numbers += [piece.begin - end, *piece.entries.shape, len(long)]
            end = piece.end
        count = factors["levels"].tensor.numel()
        inner = Payload(_FACTORS, (count,), self._empty.dtype, factors)
        quantized = self._quantize_entries(entries, step)
        fields = {
            "matrices": Field(Coding.VARINTS, torch.tensor(numbers, dtype=torch.int64)),
            "units": Field(Coding.VARINTS, torch.tensor(units, dtype=torch.int64)),
            "factors": Field(Coding.NESTED, inner),
            "indices": Field(Coding.INDICES, places.to(torch.int64)),
            **quantized,
        }
        return Payload(JOINT, self._shape, self._dtype, fields)

    def _quantize_entries(self, entries: Tensor, step: float) -> dict[str, Field]:
        """Round entries in units of the step; return the fields of the levels."""
        levels = entries.round()
        # The scale is a mean of x_i / k_i, so it exceeds the peak only by rounding.
        scale = min(_least_squares_gain(entries, levels) * step * self._unit, self.peak)
        return _level_fields(levels, scale)

    def _select_entries(
        self,
        sent: Sequence[MatrixFactors],
        scale: float,
        step: float,
        residual_threshold: float,
    ) -> tuple[Tensor, Tensor]:
        """Select the entries to send outside the matrices, and from their residuals.

        Returns their indices, and their values in units of the step. Residual entries
        are selected if their magnitude is at least ``residual_threshold`` steps.
        """
        narrow = narrowest_int_dtype(self._count)  # int64 indices would be larger
        all_places, all_found = [self._empty.to(narrow)], [self._empty]
        for begin, piece, near in self._sparse_segments(
            sent, scale, residual_threshold
        ):
            places, found = select_by_magnitude(piece, piece.new_tensor(near * step))
            all_places.append((places + begin).to(narrow))
            all_found.append(found)
        return torch.cat(all_places), torch.cat(all_found).div_(step)

    def _sparse_segments(
        self, sent: Sequence[MatrixFactors], scale: float, residual_threshold: float
    ) -> Iterator[tuple[int, Tensor, float]]:
        """Yield the segments not sent as factors, and the residuals of wide matrices.

        Each segment comes with its offset, and its selection threshold in steps. The
        offsets skip the factorized matrices, unless one of them has a residual.
        """
        sent_of, pieces = {x.piece.begin: x for x in sent}, self._pieces
        if not any(x.source.sends_residual for x in sent):
            pieces = [x for x in pieces if x.begin not in sent_of]

        def run(piece: Piece) -> int:
            """Group adjacent small pieces, since each search synchronizes a GPU."""
            is_small = (
                piece.begin not in sent_of
                and piece.entries.numel() <= MAX_BATCHED_ENTRIES
            )
            return -1 if is_small else piece.begin

        begin = 0
        for _, same in groupby(pieces, run):
            parts = list(same)
            found = sent_of.get(parts[0].begin)
            if found is None:
                yield begin, _concatenate([x.entries for x in parts]), _ENTRY_THRESHOLD
            elif isinstance(found.source, WideMatrix):
                at = begin
                for part in found.source.residual_chunks(
                    found.long, found.short.round().mul_(scale)
                ):
                    yield at, part, residual_threshold
                    at += len(part)
            begin += sum(x.entries.numel() for x in parts)

    def estimated_bytes(self, step: float, *, low_rank: bool = True) -> float:
        """Estimate the message size; with ``low_rank=False``, without factorizing."""
        return sum(self.estimated_parts(step, low_rank=low_rank))

    def estimated_parts(
        self, step: float, *, low_rank: bool = True
    ) -> tuple[float, float]:
        """Estimate the bytes of the low-rank part and of the entrywise part."""
        step, by_factors, by_entries = self._internal_step(step), 0.0, 0.0
        for same in self._batches(step) if low_rank else self._matrices:
            more = (
                same.estimate_bits(step)
                if low_rank
                else (0.0, same.estimate_entrywise_bits(step))
            )
            by_factors, by_entries = by_factors + more[0], by_entries + more[1]
        count, sample = self._vector_entries
        (each,), _ = estimate_entrywise_cost(sample[None] / step)
        return by_factors / 8.0, (by_entries + count * float(each)) / 8.0

    def ensure_components(self, step: float) -> bool:
        """Compute more singular components if this step needs them; True if so."""
        step = self._internal_step(step)
        found = [batch.ensure_components(step) for batch in self._batches(step)]
        return any(found)

    @cached_property
    def _vector_entries(self) -> tuple[int, Floats]:
        """The number of entries outside all matrices, and a sample of them."""
        matrices = {x.begin for same in self._matrices for x in same.pieces}
        others = [x.entries for x in self._pieces if x.begin not in matrices]
        beside = _concatenate(others or [self._empty])
        return len(beside), sample_of(beside)


def _split_into_pieces(tensors: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield each factorizable matrix, and the tensors between them as one vector."""
    between = list[Tensor]()
    for x in map(Tensor.detach, tensors):
        if x.dim() > 1 and max_useful_rank(len(x), x.numel() // max(len(x), 1)) > 0:
            if between:
                yield _concatenate(between)
            yield x.reshape(len(x), -1)
            between = []
        else:
            between.append(x)
    if between:
        yield _concatenate(between)


def _concatenate(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors into one vector; a single tensor is not copied."""
    parts = [x.reshape(-1) for x in tensors]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def relative_payload(tensors: Sequence[Tensor], step: float) -> Payload:
    """Quantize each tensor with ``step`` times its approximate root mean square."""
    most = math.log2(torch.finfo(check_input("waterfill", tensors[0]).dtype).max)
    norms = [torch.linalg.vector_norm(x, dtype=torch.float64) for x in tensors]
    scaled, pieces = list[Tensor](), list[int]()
    for x, norm in zip(tensors, torch.stack(norms).tolist(), strict=True):
        if not math.isfinite(norm):
            check_input("waterfill", x)
            norm = torch.finfo(x.dtype).max  # float64 squares may overflow
        exponent = math.log2(norm / math.sqrt(x.numel())) if norm > 0.0 else 0.0
        unit = round(2.0 * min(max(exponent, 1.0 - most), most - 1.0))
        scaled.append(x.detach() / 2.0 ** (unit / 2))
        if pieces and pieces[-1] == unit:
            pieces[-2] += x.numel()
        else:
            pieces += [x.numel(), unit]
    return JointQuantizer(scaled).payload(step, pieces)


def _level_fields(levels: Tensor, scale: float) -> dict[str, Field]:
    """Build the payload fields for integer levels and their scale."""
    most = int(largest_magnitude(levels))
    integers = levels.to(narrowest_int_dtype(most))  # narrow dtypes are encoded faster
    return {
        "scale": Field(Coding.RAW, torch.tensor([scale], dtype=torch.float64)),
        "levels": Field(Coding.SYMBOLS, integers),
    }


def _select_to_fill(
    room: float,
    message: Callable[[Tensor, Tensor], Payload],
    places: Tensor,
    entries: Tensor,
) -> tuple[Tensor, Tensor]:
    """Select the largest entries whose message takes about ``room`` bytes, or all."""
    magnitudes, chosen = entries.abs(), (places, entries)
    for _ in range(_CORRECTIONS):
        size = len(payloads.pack(message(*chosen)))
        count = int(len(chosen[0]) * (max(room, 0.0) / size) ** _GROWTH)
        if count >= len(entries):
            return places, entries
        if not count:
            return places[:0], entries[:0]
        those = true_indices(magnitudes >= kth_largest(magnitudes, count))
        chosen = places[those], entries[those]
    return chosen


def _least_squares_gain(x: Tensor, levels: Tensor) -> float:
    """Return the least-squares factor that maps ``levels`` to ``x``."""
    wide = levels.to(torch.float64)
    cross, energy = torch.stack((wide.dot(x.to(wide)), wide.dot(wide))).tolist()
    return cross / energy if energy > 0.0 else 0.0
