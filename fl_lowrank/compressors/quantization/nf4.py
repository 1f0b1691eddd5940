"""4-bit NormalFloat (NF4) quantization in blocks, with optional double quantization.

References
----------
T. Dettmers, A. Pagnoni, A. Holtzman, L. Zettlemoyer, "QLoRA: Efficient Finetuning of
Quantized LLMs", 2023, arXiv 2305.14314 (NF4 and double quantization). T. Dettmers,
M. Lewis, S. Shleifer, L. Zettlemoyer, "8-bit Optimizers via Block-wise Quantization",
ICLR 2022, arXiv 2110.02861 (the 8-bit dynamic type, which ``bitsandbytes`` uses for
double quantization).

Differences: the codes are entropy coded instead of packed. With double quantization, a
block whose rounded scale would make the error exceed the block is sent as zeros.
"""

import math
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import working_dtype
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Contractive,
    Field,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
)
from ..common import require_valid
from .block_scales import (
    BlockedVector,
    Piece,
    Scales,
    block_length,
    layout_fields,
    per_block,
    rescale,
)

#: ``layout`` and ``scales`` are those of `block_scales`, and ``codes`` select from
#: `LEVELS`. If there are ``scale_codes``, they select from `SCALE_LEVELS`, and
#: ``scales`` holds the mean scale, then the largest deviation of each group of blocks.
NORMAL_FLOAT = Kind.named(
    "nf4",
    layout=Coding.VARINTS,
    scales=Coding.RAW,
    scale_codes=Coding.SYMBOLS,
    codes=Coding.SYMBOLS,
)

#: The NF4 data type: quantiles of the normal distribution, seven below zero and eight
#: above, scaled to [-1, 1]. The float32 values are part of the wire format.
LEVELS = torch.tensor(
    [
        *(-1.0, -0.6961928, -0.52507305, -0.39491749, -0.28444138, -0.18477343),
        *(-0.091050036, 0.0, 0.0795803, 0.1609302, 0.2461123, 0.33791524),
        *(0.44070983, 0.562617, 0.72295684, 1.0),
    ],
    dtype=torch.float32,
    device="cpu",
)
_ZERO_CODE = 7
#: Seven decades below 1. Each is split into equal intervals, twice as many as in the
#: next lower decade, and the centers of the intervals are levels.
_MAGNITUDES = [
    (0.1 + 0.9 * (i + 0.5) / 2**decade) / 10 ** (6 - decade)
    for decade in range(7)
    for i in range(2**decade)
]
#: The 8-bit dynamic data type, in [-1, 1].
SCALE_LEVELS = torch.tensor(
    sorted([0.0, 1.0, *_MAGNITUDES, *(-size for size in _MAGNITUDES)]),
    dtype=torch.float32,
    device="cpu",
)
#: Number of blocks whose scales share a second-level scale.
_GROUP = 256
#: Limit on the entries of a block; the guarantee of double quantization depends on it.
MAX_BLOCK = 4096
#: Allowance for rounding in float32, relative to the squared norm.
_ROUNDING_ERROR = 2.0**-20


@dataclass(frozen=True)
class Nf4(Compressor):
    """NF4 quantization: 16 levels at normal quantiles, scaled per block (QLoRA).

    Each block of the flattened tensor is divided by its largest magnitude, and each
    entry is rounded to the nearest level. The decoded values equal those of
    ``bitsandbytes``; with double quantization, a few scales differ by one 8-bit level.

    Guarantee: ``Contractive(0.88)`` for blocks of 64, attained by one peak and 63
    entries halfway between zero and the first negative level. The NMSE of Gaussian data
    is below 0.01. Double quantization can distort the scales of small blocks
    arbitrarily, so it guarantees only ``Contractive(0.7 / d)`` for d entries. Wire
    cost: 4 bits per entry or slightly less, plus 32 bits per block, or about 8 bits per
    block with double quantization.

    Parameters
    ----------
    block : int
        Number of entries that share a scale, 1 to 4096.
    double_quant : bool
        Whether to quantize the scales too: their mean is subtracted, and the rest is
        rounded to 8 bits, with one float32 scale per 256 blocks.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Nf4(), x)
    tensor([ 3.0000, -0.8533,  0.4828,  2.1689])
    """

    name: ClassVar[str] = "nf4"
    kind: ClassVar[Kind] = NORMAL_FLOAT
    example_specs: ClassVar[tuple[str, ...]] = ("nf4()", "nf4(double_quant=true)")

    block: int = 64
    double_quant: bool = False

    def __post_init__(self) -> None:
        if not 1 <= self.block <= MAX_BLOCK:
            msg = (
                f"{self.name}: expected a block of 1 to {MAX_BLOCK} entries, found "
                f"{self.block}; try block=64"
            )
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Bound the error of the worst block.

        The largest entry of a block is exact. The relative error is largest if all
        other entries lie at the same midpoint between two levels.

        With double quantization, no block has an error above its own norm. The scale of
        the block with the largest entry is off by at most 0.71%, so that block's
        squared error is below its squared norm by at least 0.7 times the squared peak.
        """
        d = math.prod(shape)
        if self.double_quant:
            return Contractive(0.7 / max(d, 1))
        others = block_length(self.block, d) - 1
        error = max(
            others * (high - low) ** 2 / (4.0 + others * (high + low) ** 2)
            for low, high in pairwise(LEVELS.tolist())
        )
        return Contractive(1.0 - error - _ROUNDING_ERROR)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round each entry to the nearest level of its block."""
        del rng
        blocked = BlockedVector.of(self.name, x, self.block)
        absmax = blocked.tops.to(torch.float32)
        scales, scale_codes = absmax, absmax.new_zeros(0, dtype=torch.int16)
        distortion = None
        if self.double_quant and len(absmax) > 1:
            scales, scale_codes = _quantize_scales(absmax)
            distortion = _restore_scales(scales, scale_codes) / absmax

        def select_codes(rows: Tensor, piece: Piece) -> Tensor:
            codes = _find_nearest(rows, LEVELS)
            if distortion is not None:
                decoded = LEVELS.to(rows)[codes] * distortion[piece.blocks, None]
                gains = (decoded - rows).square().sum(1) < rows.square().sum(1)
                codes[~gains] = _ZERO_CODE
            return codes

        codes = blocked.quantize(Scales(absmax, 0), torch.int8, select_codes)
        fields = layout_fields(blocked.block, Scales(scales, 0), blocked.exponent)
        fields["scale_codes"] = Field(Coding.SYMBOLS, scale_codes)
        fields["codes"] = Field(Coding.SYMBOLS, codes)
        return Payload(NORMAL_FLOAT, tuple(x.shape), x.dtype, fields), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Look up the levels, and multiply each block by its scale."""
        for name, table in (("codes", LEVELS), ("scale_codes", SCALE_LEVELS)):
            low, high = payload.bounds(name)
            is_valid = low >= 0 and high < len(table)
            require_valid(is_valid, payload, f"{name} from {low} to {high}")
        count = payload.count("codes")
        require_valid(count == payload.numel, payload, f"{count} codes")
        if num_blocks := payload.count("scale_codes"):
            scales = payload.tensor("scales")
            require_valid(
                scales.dtype == torch.float32
                and len(scales) == 1 + -(-num_blocks // _GROUP),
                payload,
                f"{len(scales)} scales of {scales.dtype} for {num_blocks} blocks",
            )
            scales = _restore_scales(scales, payload.tensor("scale_codes"))
            fields = {**payload.fields, "scales": Field(Coding.RAW, scales)}
            payload = replace(payload, fields=fields)
        levels = LEVELS.to(working_dtype(payload.dtype))
        flat = payload.mapped("codes", lambda codes: _look_up(levels, codes))
        return rescale(payload, flat)


def _find_nearest(values: Tensor, levels: Tensor) -> Tensor:
    """Return the index of the nearest level for each value; ties go to the lower."""
    midpoints = (levels[:-1] + levels[1:]) / 2.0
    return torch.bucketize(values, midpoints.to(values), out_int32=True)


def _look_up(levels: Tensor, codes: Tensor) -> Tensor:
    """Return the level of each code, on the device of the codes."""
    return levels.to(codes.device).index_select(0, codes.to(torch.int32))


def _quantize_scales(absmax: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean scale followed by the groups' scales, and a code per block."""
    mean = absmax.mean(0, keepdim=True, dtype=torch.float64).to(absmax.dtype)
    centered = absmax - mean
    spreads = per_block(centered, _GROUP, lambda rows: rows.abs().amax(1)).to(absmax)
    divisors = torch.where(spreads > 0.0, spreads, 1.0).repeat_interleave(_GROUP)
    codes = _find_nearest(centered / divisors[: len(absmax)], SCALE_LEVELS)
    return torch.cat((mean, spreads)), codes.to(torch.int16)


def _restore_scales(scales: Tensor, codes: Tensor) -> Tensor:
    """Invert `_quantize_scales`; a scale that was rounded below zero becomes zero."""
    spreads = scales[1:].repeat_interleave(_GROUP)[: len(codes)]
    return (_look_up(SCALE_LEVELS, codes) * spreads + scales[0]).clamp_(min=0.0)
