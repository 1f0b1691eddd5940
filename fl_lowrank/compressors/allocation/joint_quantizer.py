"""Quantization of many tensors with one step, as low-rank factors plus entries.

The choices minimize a rate-distortion cost, in which the price of a bit follows from
the step: one more bit for a value divides its squared error by four. Each matrix gets
the rank, possibly 0, at which its factors and the entries that they leave cost least.
"""

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, groupby

import numpy as np
import torch
from torch import Tensor

from ...numerics.entries import (
    largest_magnitude,
    narrowest_int_dtype,
    normalised,
    sample_vector,
    true_indices,
    working_dtype,
)
from ...numerics.linalg import squared_norm
from ...numerics.products import product_dtype
from ...types import Coding, Field, Payload, check_input
from ..combinators.induced import ALLOWS_SUM, INDUCED
from ..lowrank.matrix_shape import choose_matrix_shape
from ..quantization.sparse_dithering import LEVELS, scale_tensor
from .entry_costs import EntryCosts, Floats, choose_dead_zones
from .joint_payload import JOINT, MAX_UNIT_EXPONENT
from .matrix_components import MatrixBatch, RoundedFactors, max_useful_rank

#: Factors by the index of their matrix.
type _Factors = Mapping[int, RoundedFactors]

_LEVELS = replace(LEVELS, hasty=True)  # coded by magnitude class
_MIN_STEP = 2.0**-23  # relative to the largest entry, unless the dtype is coarser
_MIN_PEAK = 2.0**-20  # squares of such values, and of their steps, fit float32
#: From this fraction of nonzero levels, every entry gets a level, and none an index.
_MIN_DENSITY = 0.12
#: For fewer entries, a second payload for what the factors leave costs too much.
_MIN_SUMMED_ENTRIES = 1 << 12
#: The smallest matrices, up to this share and this number of all entries, are tiny.
#: Their factors take a fifth of a small model's time, and save under 1% of its bytes.
_TINY_SHARE, _MAX_TINY_ENTRIES = 1 / 32, 1 << 12
_FRAME_BYTES = 50  # of a payload without any values
_CHUNK = 1 << 18  # entries that are batched, or quantized at a time
_VECTOR_SAMPLE = 1 << 16


class JointQuantizer:
    """Quantizes a group of tensors with a shared step, and estimates size and error.

    Parameters
    ----------
    tensors : sequence of Tensor, or callable
        One or more tensors of the same dtype and device, or a function that loads them.
        Loaded tensors are not kept.
    step : float
        The expected step, whose components are computed at once; 0 if it is unknown.
    allows_sum : bool
        Whether the payload may be a sum of two. Otherwise, a matrix is sent either as
        factors or as entries.
    factors_tiny : bool
        Whether tiny matrices may have factors too. Otherwise, they are sent as entries.

    Attributes
    ----------
    peak, rms : float
        The largest magnitude, and the root mean square.
    numel, num_bytes : int
        The number of entries, and their uncompressed size.

    Raises
    ------
    InputError
        If an entry is not finite.
    """

    def __init__(
        self,
        tensors: Sequence[Tensor] | Callable[[], Sequence[Tensor]],
        step: float = 0.0,
        *,
        allows_sum: bool = True,
        factors_tiny: bool = True,
    ) -> None:
        self._load = tensors if callable(tensors) else lambda: tensors
        loaded = self._load()
        first = loaded[0]
        self.numel = sum(x.numel() for x in loaded)
        self._shape = tuple(first.shape) if len(loaded) == 1 else (self.numel,)
        self._dtype = first.dtype
        self.num_bytes = self.numel * first.itemsize
        self._begins = [*accumulate((x.numel() for x in loaded), initial=0)]
        self.peak = float(
            torch.stack([largest_magnitude(x.detach()) for x in loaded]).max()
        )
        if not (first.is_floating_point() and math.isfinite(self.peak)):
            for x in loaded:
                check_input("waterfill", x)
        # Normalize only if squares could underflow or overflow, to avoid a copy.
        is_usual = _MIN_PEAK < self.peak < 1.0 / _MIN_PEAK
        self._unit = 1.0 if is_usual else self.peak or 1.0
        self._allows_sum = (
            allows_sum and ALLOWS_SUM.get() and self.numel >= _MIN_SUMMED_ENTRIES
        )
        pieces = self._prepare(loaded)
        groups = self._group_matrices(pieces)
        self._batches = {
            members: MatrixBatch(
                _stack(pieces, members), has_remainder=self._allows_sum
            )
            for members in (groups if factors_tiny else _drop_tiny(groups, pieces))
        }
        matrices = {i for members in self._batches for i in members}
        others = [x for i, x in enumerate(pieces) if i not in matrices]
        vector = _concatenate(others or [pieces[0][:0]])
        energy = sum(batch.energies.sum() for batch in self._batches.values())
        energy += float(vector.square().sum())
        self.rms = math.sqrt(energy / (self.numel or 1)) * self._unit
        self._energy = float(energy)
        self._vector_size = len(vector)
        sample = sample_vector(
            vector if len(vector) else vector.new_ones(1), _VECTOR_SAMPLE
        )
        self._vectors = EntryCosts(sample[None])
        self._vector_variance = np.full((1, 1, 1), float(sample.square().mean()))
        while step and self.plan(step, pieces):
            pass

    def _prepare(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Convert tensors to matrices and vectors, in the working unit and dtype."""
        pieces = []
        for x in tensors:
            x = x.detach().to(working_dtype(x.dtype))
            # For a Python float, CUDA multiplies by the reciprocal, which may overflow.
            x = x if self._unit == 1.0 else x / x.new_tensor(self._unit)
            shape = choose_matrix_shape(tuple(x.shape)) if x.dim() > 1 else (-1,)
            pieces.append(x.reshape(shape))
        return pieces

    def _group_matrices(self, pieces: Sequence[Tensor]) -> list[tuple[int, ...]]:
        """Return the indices of each batch of matrices that can be factorized."""
        largest = torch.finfo(pieces[0].dtype).max
        if not 0.0 < self.peak < largest / (4.0 * math.sqrt(self.numel or 1)):
            return []  # singular values could overflow
        alike = dict[tuple[int, ...], list[int]]()
        for i, x in enumerate(pieces):
            if x.dim() > 1 and max_useful_rank(*x.shape):
                key = *sorted(x.shape), i if x.numel() > _CHUNK else -1
                alike.setdefault(key, []).append(i)
        return list(map(tuple, alike.values()))

    @property
    def step_range(self) -> tuple[float, float]:
        """The finest useful step, and the coarsest at which anything can be sent.

        The factors of a matrix may be larger than its entries, but are no more precise.
        """
        info = torch.finfo(self._dtype)
        finest = max(info.eps, _MIN_STEP) * self.peak
        coarsest = 2.0 * math.sqrt(self.numel) * self.peak
        smallest = info.smallest_normal * info.eps  # smallest positive value
        return max(finest, smallest), min(coarsest, sys.float_info.max / 2.0)

    def _convert_steps(self, *steps: float) -> Floats:
        """Clamp steps to `step_range`, and convert them to the working unit."""
        limits = self.step_range if self.peak else (1.0, 1.0)
        return np.array(steps, np.float64).clip(*limits) / self._unit

    def plan(self, step: float, pieces: Sequence[Tensor] = ()) -> bool:
        """Select the ranks that suit a step.

        Returns True if that took more components, so that the plan must be repeated.
        With one plan, size and error change smoothly with the step.
        """
        (step,) = self._convert_steps(step)
        has_grown = False
        for members, batch in self._batches.items():
            batch.select_ranks(step)
            if batch.needs_components:
                pieces = pieces or self._prepare(self._load())
                has_grown = True
                batch.add_components(_stack(pieces, members))
        return has_grown

    def estimate(self, steps: Floats, *, is_planned: bool) -> Floats:
        """Estimate bytes and NMSE at each step, with the last or the best plan."""
        steps = self._convert_steps(*steps)
        costs = np.zeros((2, len(steps)))
        for batch in self._batches.values():
            costs += batch.estimate(steps, has_ranks=is_planned)
        each = self._vectors.estimate(self._vector_variance / steps**2)
        bits, error = costs + self._vector_size * np.reshape(each, (2, -1))
        nmse = error * steps**2 / (self._energy or 1.0)
        return np.array([_FRAME_BYTES + bits / 8.0, nmse])

    def quantize(self, step: float, units: Sequence[int] = ()) -> tuple[Payload, float]:
        """Build the payload for a step with the last plan, and measure its error.

        ``units`` holds the size of each segment, and the exponent of its unit.
        """
        step = self._convert_steps(step).item()
        pieces = self._prepare(self._load())
        factors = self._compute_factors(pieces, step)
        chunks, gain, error = self._quantize_entries(pieces, factors, step)
        count = int(sum(chunk.count_nonzero() for chunk in chunks))
        is_dense = count > _MIN_DENSITY * self.numel and self._allows_sum and not units
        places, levels = _select_nonzero([chunks[0][:0]] if is_dense else chunks)
        levels = torch.cat(chunks) if is_dense else levels
        # The scale is a mean of x_i / k_i, so it exceeds the peak only by rounding.
        scale = min(gain * step * self._unit, self.peak)
        entries = _build_levels(levels, scale)
        if is_dense:  # such levels are decoded in the dtype of their scale
            entries["scale"] = Field(Coding.RAW, scale_tensor(pieces[0], scale))
        none = _build_levels(levels[:0], 0.0)
        numbers = list[int]()
        end = 0
        for i, (long, *_) in factors.items():
            numbers += [self._begins[i] - end, *pieces[i].shape, len(long)]
            end = self._begins[i + 1]
        rows = [x.long for x in factors.values()] + [x.short for x in factors.values()]
        scale = step * self._unit
        low_rank = _build_levels(_narrow(_concatenate(rows)), scale) if rows else none
        outside = None if is_dense else self._skip_matrices(places, factors)
        if outside is not None:
            payload = self._build_joint(numbers, units, low_rank, outside, entries)
        else:
            parts = (
                self._build_joint(numbers, units, low_rank, places[:0], none),
                Payload(_LEVELS, self._shape, self._dtype, entries)
                if is_dense
                else self._build_joint([], units, none, places, entries),
            )
            fields = (Field(Coding.NESTED, part) for part in parts)
            named = dict(zip(INDUCED.fields, fields, strict=True))
            payload = Payload(INDUCED, self._shape, self._dtype, named)
        return payload, error * step**2 / (self._energy or 1.0)

    def _compute_factors(self, pieces: Sequence[Tensor], step: float) -> _Factors:
        factors = dict[int, RoundedFactors]()
        for members, batch in self._batches.items():
            if batch.ranks.any():
                found = batch.compute_factors(_stack(pieces, members), step)
                factors.update(zip(members, found, strict=True))
        return {i: factors[i] for i in sorted(factors) if len(factors[i].long)}

    def _quantize_entries(
        self, pieces: Sequence[Tensor], factors: _Factors, step: float
    ) -> tuple[list[Tensor], float, float]:
        """Round the entries that the factors leave.

        Returns their levels in chunks, the least-squares scale of the levels, and the
        squared error. The unit is the step.
        """
        usual = choose_dead_zones(self._vector_variance / step**2).item()
        zones = dict.fromkeys(range(len(pieces)), usual)
        unsent = 0.0
        for members, batch in self._batches.items():
            own = batch.sends_entries * batch.choose_dead_zones(step)
            zones.update(zip(members, own, strict=True))
        rests = [
            _subtract_factors(x, factors.get(i), step) for i, x in enumerate(pieces)
        ]
        levels = []
        sums = [pieces[0].new_zeros(())] * 3
        for is_sent, run in groupby(zones, lambda i: zones[i] > 0.0):
            indices = list(run)
            if not is_sent:
                count = sum(pieces[i].numel() for i in indices)
                levels.append(pieces[0].new_zeros(count, dtype=torch.int8))
                for i in indices:
                    unsent += factors[i].error or sum(map(squared_norm, rests[i]))
                continue
            pairs = ((x, x.hardshrink(zones[i])) for i in indices for x in rests[i])
            for rest, sent in _join_small(pairs):
                rest -= sent.round_()
                levels.append(_narrow(sent))
                sums += [rest.dot(rest), rest.dot(sent), sent.dot(sent)]
        error, cross, energy = torch.stack(sums).view(-1, 3).sum(dim=0).tolist()
        excess = cross / (energy or 1.0)
        return levels, 1.0 + excess, max(error - excess * cross, 0.0) + unsent

    def _skip_matrices(self, places: Tensor, factors: _Factors) -> Tensor | None:
        """Return indices that skip the factorized matrices; None if one is inside."""
        if not factors:
            return places
        bounds = places.new_tensor([self._begins[i : i + 2] for i in factors])
        before, after = torch.searchsorted(places, bounds).T
        if not torch.equal(before, after):
            return None
        skipped = places.new_zeros(len(places) + 1)
        return places - skipped.index_add_(0, after, bounds.diff()[:, 0]).cumsum(0)[:-1]

    def _build_joint(
        self,
        matrices: Sequence[int],
        units: Sequence[int],
        factors: dict[str, Field],
        places: Tensor,
        entries: dict[str, Field],
    ) -> Payload:
        shape = tuple(factors["levels"].tensor.shape)
        inner = Payload(_LEVELS, shape, working_dtype(self._dtype), factors)
        fields = {
            "matrices": Field(
                Coding.VARINTS, torch.tensor(matrices, dtype=torch.int64)
            ),
            "units": Field(Coding.VARINTS, torch.tensor(units, dtype=torch.int64)),
            "factors": Field(Coding.NESTED, inner),
            "indices": Field(Coding.INDICES, places),
        }
        return Payload(JOINT, self._shape, self._dtype, fields | entries)


def _drop_tiny(
    groups: Sequence[tuple[int, ...]], pieces: Sequence[Tensor]
) -> list[tuple[int, ...]]:
    """Return the batches of matrices, without the smallest ones if these are tiny."""
    most = min(_TINY_SHARE * sum(x.numel() for x in pieces), _MAX_TINY_ENTRIES)
    sizes = {group: sum(pieces[i].numel() for i in group) for group in groups}
    order = sorted(groups, key=sizes.__getitem__)
    totals = dict(zip(order, accumulate(map(sizes.__getitem__, order)), strict=True))
    return [group for group in groups if totals[group] > most]


def _stack(pieces: Sequence[Tensor], members: Sequence[int]) -> Tensor:
    """Batch matrices with their shorter sides first; a single one is not copied."""
    wide = [x.T if len(x) > x.shape[1] else x for x in map(pieces.__getitem__, members)]
    found = torch.stack(wide) if len(wide) > 1 else wide[0][None]
    return found.to(product_dtype(found))


def _subtract_factors(
    x: Tensor, factors: RoundedFactors | None, step: float
) -> Iterator[Tensor]:
    """Yield what factors leave of a tensor, in chunks and in units of the step."""
    if factors is None:
        yield from (part / step for part in torch.split(x.reshape(-1), _CHUNK))
        return
    long, short = factors.unit, factors.short
    left, right = (long, short) if len(x) > x.shape[1] else (short, long)
    height = max(_CHUNK // x.shape[1], 1)
    for top in range(0, len(x), height):
        rest = x[top : top + height].to(right) / step
        rest.addmm_(left.T[top : top + height], right, alpha=-1.0)
        yield from torch.split(rest.to(x.dtype).reshape(-1), _CHUNK)


def _join_small(pairs: Iterator[tuple[Tensor, Tensor]]) -> Iterator[Iterator[Tensor]]:
    """Concatenate pairs of small tensors, since each chunk synchronizes a GPU."""
    waiting = list[tuple[Tensor, Tensor]]()
    size = 0
    for pair in pairs:
        if waiting and size + pair[0].numel() > _CHUNK:
            yield map(_concatenate, zip(*waiting, strict=True))
            waiting = []
            size = 0
        waiting.append(pair)
        size += pair[0].numel()
    yield map(_concatenate, zip(*waiting, strict=True))


def _select_nonzero(chunks: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
    """Return the indices and the values of the nonzero entries of a split vector."""
    places = []
    values = []
    begin = 0
    for chunk in chunks:
        found = true_indices(chunk.bool())
        places.append(found + begin)
        values.append(chunk.index_select(0, found))
        begin += len(chunk)
    return torch.cat(places), torch.cat(values)


def _narrow(levels: Tensor) -> Tensor:
    """Convert rounded values to the narrowest integers, which are encoded fastest."""
    return levels.to(narrowest_int_dtype(int(largest_magnitude(levels))))


def _build_levels(levels: Tensor, scale: float) -> dict[str, Field]:
    return {
        "scale": Field(Coding.RAW, torch.tensor([scale], dtype=torch.float64)),
        "levels": Field(Coding.SYMBOLS, levels),
    }


def _concatenate(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors into one vector; a single tensor is not copied."""
    parts = [x.reshape(-1) for x in tensors]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def relative_payload(tensors: Sequence[Tensor], step: float) -> Payload:
    """Quantize each tensor with ``step`` times its approximate root mean square."""
    most = math.log2(torch.finfo(check_input("waterfill", tensors[0]).dtype).max)
    most = min(most - 1.0, MAX_UNIT_EXPONENT / 2)
    norms = [torch.linalg.vector_norm(x, dtype=torch.float64) for x in tensors]
    scaled = list[Tensor]()
    pieces = list[int]()
    for x, norm in zip(tensors, torch.stack(norms).tolist(), strict=True):
        rms = norm / math.sqrt(x.numel() or 1)
        if not 0.0 < rms < math.inf:  # float64 squares may underflow or overflow
            fractions, peak = normalised(check_input("waterfill", x))
            rms = peak * math.sqrt(squared_norm(fractions) / (x.numel() or 1))
        unit = round(2.0 * min(max(math.log2(rms or 1.0), -most), most))
        scaled.append(x.detach() / 2.0 ** (unit / 2))
        if pieces and pieces[-1] == unit:
            pieces[-2] += x.numel()
        else:
            pieces += [x.numel(), unit]
    return JointQuantizer(scaled, step).quantize(step, pieces)[0]
