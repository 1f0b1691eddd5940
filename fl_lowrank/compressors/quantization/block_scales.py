"""Blockwise quantization: per-block scales and the payload format that holds them.

The flattened tensor is split into blocks of equal length; the last block may be
shorter. Each block has a scale. An entry is sent as an integer level, and decodes to
the level times the scale.

Scales are sent relative to a shared power of two, so tensors of any magnitude are
supported. They are float16, or float32 if there is a single block or if the scales
differ by more than a factor of 2^27. Blocks more than 2^95 times smaller than the
largest are sent as zero.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import cache_sized_slices, largest_magnitude, working_dtype
from ...types import (
    Coding,
    Field,
    Kind,
    Payload,
    Shape,
    check_dtype,
    check_input,
)
from ..common import (
    cast_and_reshape,
    check_peak_overflow,
    require_valid,
    scale_by_power_of_two,
)

BLOCKS = Kind(
    8,
    "blocks",
    ("layout", "scales", "levels"),
    (Coding.VARINTS, Coding.RAW, Coding.SYMBOLS),
)

_TOP = 15  # scales are below 2^15, so 1.5 times a scale still fits in float16
_LEAST_HALF = 2.0**-13  # half of this is still a normal float16
_LEAST = 2.0**-80


class Scales(NamedTuple):
    """One scale for each block: ``values * 2^exponent``."""

    values: Tensor
    exponent: int

    def expanded(self, dtype: torch.dtype) -> Tensor:
        """Return ``values * 2^exponent`` in ``dtype``."""
        return scale_by_power_of_two(self.values.to(torch.float64), self.exponent).to(
            dtype
        )


def check_block(who: str, block: int | None) -> None:
    """Raise `SettingError` if the block size is less than 1."""
    if block is not None and block < 1:
        msg = f"{who}: expected a block of at least 1 entry, found {block}; try 256"
        raise SettingError(msg)


def block_length(block: int | None, numel: int) -> int:
    """Return the effective block length; ``block=None`` means a single block."""
    return max(1, numel if block is None else min(block, numel))


def scale_slack(block: int | None, numel: int) -> float:
    """Return the relative rounding error of a scale: one ulp of float16 or float32."""
    return 2.0**-23 if block_length(block, numel) >= numel else 2.0**-10


def split(flat: Tensor, block: int) -> list[Tensor]:
    """Return (blocks, length) views of the full blocks and of the shorter last one."""
    full_end = flat.numel() // block * block
    parts = [flat[:full_end].view(-1, block), flat[full_end:].view(1, -1)]
    return [part for part in parts if part.numel()]


class Piece(NamedTuple):
    """A cache-sized chunk of a vector: several complete blocks, or part of one."""

    entries: slice
    blocks: slice

    def rows_of(self, flat: Tensor) -> Tensor:
        """Return this chunk of ``flat`` as a view with one row per block."""
        return flat[self.entries].view(self.blocks.stop - self.blocks.start, -1)


def pieces(flat: Tensor, block: int) -> Iterator[Piece]:
    """Split a vector of blocks into cache-sized chunks."""
    numel, begin = flat.numel(), 0
    room = next(cache_sized_slices(numel, flat.device), slice(0, 0)).stop
    full_end = numel // block * block
    while begin < numel:
        first = begin // block
        if block > room:
            end = min(begin + room, (first + 1) * block, numel)
        else:
            end = (
                min(begin + room // block * block, full_end)
                if begin < full_end
                else numel
            )
        yield Piece(slice(begin, end), slice(first, -(-end // block)))
        begin = end


def per_block(flat: Tensor, block: int, reduce: Callable[[Tensor], Tensor]) -> Tensor:
    """Apply ``reduce``, from (blocks, length) to (blocks,), and return float64."""
    sizes = [reduce(part).to(torch.float64) for part in split(flat, block)]
    return torch.cat(sizes) if sizes else flat.new_zeros(0, dtype=torch.float64)


def with_scales(
    flat: Tensor, block: int, scales: Tensor
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the views of `split`, each with its scales as a column."""
    begin = 0
    for part in split(flat, block):
        yield part, scales[begin : begin + len(part), None]
        begin += len(part)


def normalize_by_power_of_two(x: Tensor) -> tuple[Tensor, int]:
    """Return a flat copy of ``x 2^-e`` in working precision, and the exponent e.

    The largest magnitude is then in [1/2, 1), so squares neither overflow nor
    underflow, and subnormal values regain full precision.
    """
    work = x.reshape(-1).to(working_dtype(x.dtype))
    exponent = math.frexp(float(largest_magnitude(work)))[1]
    return scale_by_power_of_two(work, -exponent), exponent


def choose_scales(sizes: Tensor, *, up: bool) -> Scales:
    """Round non-negative float64 scales up or down to their wire precision."""
    exact = sizes.cpu().numpy()
    exponent = math.frexp(float(exact.max(initial=0.0)))[1] - _TOP
    exact = np.ldexp(exact, -exponent)
    exact = np.where(exact < _LEAST, 0.0, exact)
    wide = len(exact) == 1 or bool(((exact > 0.0) & (exact < _LEAST_HALF)).any())
    values: NDArray[np.floating] = exact.astype(np.float32 if wide else np.float16)
    wrong = values < exact if up else values > exact
    values[wrong] = np.nextafter(values, np.inf if up else -np.inf)[wrong]
    return Scales(torch.from_numpy(values).to(sizes.device), exponent)


@dataclass(frozen=True)
class BlockedVector:
    """A vector split into blocks and normalized by a power of two.

    The largest normalized magnitude is in [1/2, 1), so in working precision squares
    neither overflow nor underflow, and subnormal values regain full precision.

    Attributes
    ----------
    flat : Tensor
        (d,) the original, unnormalized vector.
    block : int
        Length of the blocks; the last one may be shorter.
    exponent : int
        The vector is normalized by dividing it by ``2^exponent``.
    tops : Tensor
        (blocks,) the largest normalized magnitude of each block, in float64.
    """

    flat: Tensor
    block: int
    exponent: int
    tops: Tensor

    @staticmethod
    def of(who: str, x: Tensor, block: int | None) -> BlockedVector:
        """Compute the block maxima; raise `InputError` if ``x`` is not finite."""
        flat = check_dtype(who, x).reshape(-1)
        length = block_length(block, flat.numel())
        tops = flat.new_zeros(-(-flat.numel() // length), dtype=torch.float64)
        for piece in pieces(flat, length):
            part = piece.rows_of(flat).abs().amax(1).to(torch.float64)
            tops[piece.blocks] = torch.maximum(tops[piece.blocks], part)
        peak = float(tops.max()) if flat.numel() else 0.0
        if not math.isfinite(peak):
            check_input(who, x)  # raises a descriptive error
        exponent = math.frexp(peak)[1]
        return BlockedVector(
            flat, length, exponent, scale_by_power_of_two(tops, -exponent)
        )

    def unit(self, piece: Piece) -> Tensor:
        """Return a normalized copy of a chunk, with one row per block."""
        rows = piece.rows_of(self.flat)
        return scale_by_power_of_two(rows.to(working_dtype(rows.dtype)), -self.exponent)

    def sum_per_block(self, squares: Callable[[Tensor], Tensor]) -> Tensor:
        """Apply ``squares`` to each chunk and sum the results per block, in float64."""
        sums = torch.zeros_like(self.tops)
        for piece in pieces(self.flat, self.block):
            sums[piece.blocks] += squares(self.unit(piece))
        return sums

    def quantize(
        self,
        steps: Scales,
        dtype: torch.dtype,
        rounding: Callable[[Tensor, Piece], Tensor],
    ) -> Tensor:
        """Quantize: divide each block by its quantization step, and round.

        Parameters
        ----------
        steps : Scales
            Quantization steps in normalized units; blocks with step 0 become zero.
        dtype : torch.dtype
            Dtype of the result.
        rounding : function
            Rounds a chunk that is already divided by its steps; may work in place.
        """
        divisors = steps.expanded(working_dtype(self.flat.dtype))
        divisors = torch.where(divisors > 0.0, divisors, math.inf)[:, None]
        out = self.flat.new_empty(self.flat.numel(), dtype=dtype)
        for piece in pieces(self.flat, self.block):
            rows = self.unit(piece).div_(divisors[piece.blocks])
            piece.rows_of(out).copy_(rounding(rows, piece))
        return out


def check_rounding_overflow(who: str, x: BlockedVector, steps: Scales) -> None:
    """Raise `InputError` if rounding up to the next level could overflow the dtype."""
    peak = float(x.tops.max()) if x.tops.numel() else 0.0
    if peak > 0.0:
        wide = steps.expanded(torch.float64)
        reach = wide * torch.ceil(x.tops / torch.where(wide > 0.0, wide, math.inf))
        magnitude = math.ldexp(peak, x.exponent)
        check_peak_overflow(who, magnitude, x.flat.dtype, float(reach.max()) / peak)


def layout_fields(block: int, scales: Scales, exponent: int) -> dict[str, Field]:
    """Build the payload fields for scales that are in units of ``2^exponent``."""
    layout = torch.tensor([block, scales.exponent + exponent])
    return {
        "layout": Field(Coding.VARINTS, layout),
        "scales": Field(Coding.RAW, scales.values),
    }


def level_payload(
    x: BlockedVector, shape: Shape, scales: Scales, levels: Tensor
) -> Payload:
    """Build a payload from flat integer levels and per-block scales."""
    fields = layout_fields(x.block, scales, x.exponent)
    fields["levels"] = Field(Coding.SYMBOLS, levels)
    return Payload(BLOCKS, shape, x.flat.dtype, fields)


def read_scales(payload: Payload, like: Tensor) -> tuple[int, Tensor, int]:
    """Read and validate the scales of a payload.

    Returns
    -------
    tuple[int, Tensor, int]
        The block length; the per-block factors, with the dtype and device of ``like``;
        and the exponent of a power of two by which the factors must still be
        multiplied.
    """
    layout, scales = payload.tensor("layout"), payload.tensor("scales")
    require_valid(
        layout.numel() == 2, payload, f"{layout.numel()} values in the layout"
    )
    block, exponent = (int(v) for v in layout)
    require_valid(1 <= block <= max(payload.numel, 1), payload, f"block length {block}")
    require_valid(-1200 < exponent < 1100, payload, f"exponent {exponent}")
    require_valid(scales.is_floating_point(), payload, f"scales of {scales.dtype}")
    count = -(-payload.numel // block)
    require_valid(scales.numel() == count, payload, f"{scales.numel()} scales")
    require_valid(not bool((scales < 0).any()), payload, "a negative scale")
    # Usually saves a pass over the entries.
    extra_exponent = 0 if abs(exponent) < 100 else exponent
    factors = Scales(scales.to(like.device), exponent - extra_exponent).expanded(
        like.dtype
    )
    return block, factors, extra_exponent


def rescale(payload: Payload, flat: Tensor) -> Tensor:
    """Multiply each block of ``flat`` by its scale times a power of two, in place."""
    block, factors, extra_exponent = read_scales(payload, flat)
    for piece in pieces(flat, block):
        piece.rows_of(flat).mul_(factors[piece.blocks, None])
    return cast_and_reshape(
        payload, scale_by_power_of_two(flat, extra_exponent) if extra_exponent else flat
    )


def decode_levels(payload: Payload) -> Tensor:
    """Multiply the levels of a payload by its scales."""
    count, dtype = payload.count("levels"), working_dtype(payload.dtype)
    require_valid(count == payload.numel, payload, f"{count} levels")
    levels = payload.mapped("levels", lambda k: k.to(dtype, copy=True))
    return rescale(payload, levels)
