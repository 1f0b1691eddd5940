"""Scaled sign compression: one bit per entry, and the mean magnitude of each block.

References
----------
S. P. Karimireddy, Q. Rebjock, S. U. Stich, M. Jaggi, "Error Feedback Fixes SignSGD and
other Gradient Compression Schemes", ICML 2019, arXiv 1901.09847 (the scaled sign).
A. T. Suresh, F. X. Yu, S. Kumar, H. B. McMahan, "Distributed Mean Estimation with
Limited Communication", ICML 2017, arXiv 1611.00429 (one random bit per entry).

Differences: the sign of an entry is its sign bit, even for zero, so one bit is enough;
the bound accounts for this. Blocks may have separate scales. Scales are rounded down,
so the norm of the output never exceeds that of the input.
"""

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...numerics.entries import working_dtype
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Contractive,
    Guarantee,
    Kind,
    PackedBits,
    Payload,
    Shape,
    State,
    all_finite,
    check_dtype,
    check_input,
)
from ..common import cast_and_reshape, require_valid, scale_by_power_of_two
from .block_scales import (
    BlockedVector,
    Piece,
    Scales,
    block_length,
    check_block,
    check_rounding_overflow,
    choose_scales,
    layout_fields,
    per_block,
    read_scales,
    scale_slack,
    split,
    with_scales,
)

SIGNS = Kind(
    9,
    "signs",
    ("layout", "scales", "negative"),
    (Coding.VARINTS, Coding.RAW, Coding.BITS),
)

_BYTES = np.arange(256, dtype=np.uint8)[:, None]
#: Maps each byte to eight signs, least significant bit first: -1 where the bit is set.
_TABLE = 1.0 - 2.0 * torch.from_numpy(
    np.unpackbits(_BYTES, axis=1, bitorder="little")
).to(torch.float32)

_CHUNK = 1 << 18  # entries per chunk, so that scratch memory stays in the cache


def _sign_payload(
    x: Tensor, block: int, scales: Scales, exponent: int, negative: Tensor
) -> Payload:
    fields = layout_fields(block, scales, exponent)
    packed = torch.from_numpy(np.packbits(negative.cpu().numpy(), bitorder="little"))
    fields["negative"] = PackedBits(Coding.BITS, packed, negative.numel())
    return Payload(SIGNS, tuple(x.shape), x.dtype, fields)


def mean_signs(who: str, x: Tensor, block: int | None) -> Payload:
    """Build a payload from the signs and the mean magnitude of each block."""
    flat = check_dtype(who, x).reshape(-1)
    work, exponent = flat.to(working_dtype(x.dtype)), 0
    length = block_length(block, flat.numel())
    negative = torch.empty(flat.shape, dtype=torch.bool, device=flat.device)
    means = _mean_magnitudes(work, negative, length)
    if not all_finite(means):  # the sum may have overflowed, or x is not finite
        check_input(who, x)
        exponent = 64
        means = _mean_magnitudes(
            scale_by_power_of_two(work, -exponent), negative, length
        )
    return _sign_payload(x, length, choose_scales(means, up=False), exponent, negative)


def _mean_magnitudes(work: Tensor, negative: Tensor, length: int) -> Tensor:
    """Return the mean magnitude of each block; write the sign bits to ``negative``."""
    if work.device.type != "cpu":
        torch.signbit(work, out=negative)
        return per_block(work, length, lambda part: part.abs().mean(1))
    parts = zip(split(work, length), split(negative, length), strict=True)
    means = [_row_means(w.numpy(), n.numpy()) for w, n in parts]
    return torch.from_numpy(np.concatenate([np.zeros(0), *means]))


def _row_means(work: NDArray[Any], negative: NDArray[np.bool_]) -> NDArray[np.float64]:
    """Compute `_mean_magnitudes` for rows on the CPU, reading the input only once.

    NumPy is three times faster than PyTorch for signs and magnitudes, and PyTorch is
    three times faster for sums. All chunks share one scratch buffer, which stays in the
    cache.
    """
    count, width = work.shape
    height = max(1, _CHUNK // width)
    scratch = np.empty(min(_CHUNK, work.size), work.dtype)
    sums = np.zeros(count)
    for top in range(0, count, height):
        for left in range(0, width, _CHUNK):
            piece = slice(top, top + height), slice(left, left + _CHUNK)
            entries = work[piece]
            np.signbit(entries, out=negative[piece])
            sizes = scratch[: entries.size].reshape(entries.shape)
            np.abs(entries, out=sizes)
            sums[piece[0]] += torch.from_numpy(sizes).sum(1).numpy()
    means: NDArray[np.float64] = sums / width
    return means


def mean_signs_delta(block: int | None, shape: Shape) -> float:
    """Return delta, ``1/m`` for blocks of m, reduced for the rounding of the scales.

    ``|c sign(x) - x|^2 = |x|^2 - 2 c |x|_1 + c^2 m`` also where entries are zero.
    With ``c = (1 - e) |x|_1 / m`` that is ``|x|^2 - (1 - e^2) |x|_1^2 / m``, and
    ``|x|_1 >= |x|``.
    """
    d = math.prod(shape)
    return (1.0 - scale_slack(block, d) ** 2) / block_length(block, d)


def random_signs(who: str, x: Tensor, block: int | None, rng: Rng) -> Payload:
    """Round each entry without bias to plus or minus its block's largest magnitude."""
    blocked = BlockedVector.of(who, x, block)
    scales = choose_scales(blocked.tops, up=True)
    check_rounding_overflow(who, blocked, scales)

    def at_random(entries: Tensor, piece: Piece) -> Tensor:
        # True with probability (1 - t) / 2 for a normalized entry t in [-1, 1].
        draws = rng.uniform(entries.numel(), entries.device, piece.entries.start)
        return entries < draws.mul_(2.0).sub_(1.0).view(entries.shape)

    negative = blocked.quantize(scales, torch.bool, at_random)
    return _sign_payload(x, blocked.block, scales, blocked.exponent, negative)


def random_signs_zeta(block: int | None, shape: Shape) -> float:
    """Return zeta, ``m`` for blocks of m, increased for the rounding of the scales.

    The bound is attained by a single nonzero entry.
    """
    d = math.prod(shape)
    return block_length(block, d) * (1.0 + scale_slack(block, d)) ** 2


@dataclass(frozen=True)
class Sign(Compressor):
    """Scaled sign: send the signs and the mean magnitude ``|x|_1 / d``.

    Guarantee: ``Contractive(1 / d)``, attained by a single nonzero entry. For an input
    x the error is ``1 - |x|_1^2 / (d |x|^2)``, which is ``1 - 2 / pi = 0.36`` for
    Gaussian data. With blocks of m entries, m replaces d, and delta shrinks by a
    relative 2^-20 for float16 scales. Zeros decode to the mean magnitude (negative
    zeros to its negative), except in all-zero blocks. Wire cost: one bit per entry,
    plus a 32-bit scale (or 16 bits per block).

    Parameters
    ----------
    block : int, optional
        Number of entries that share a scale. Defaults to the entire tensor.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Sign(), x)
    tensor([ 1.6250, -1.6250,  1.6250,  1.6250])
    """

    name: ClassVar[str] = "sign"
    kind: ClassVar[Kind] = SIGNS
    norm_nonincreasing: ClassVar[bool] = True

    block: int | None = None

    def __post_init__(self) -> None:
        check_block(self.name, self.block)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the worst case of Karimireddy et al. (2019), lemma 8."""
        return Contractive(mean_signs_delta(self.block, shape))

    def mean_block(self, shape: Shape) -> int:
        """Return the length of a block."""
        return block_length(self.block, math.prod(shape))

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Pack the signs."""
        del rng
        return mean_signs(self.name, x, self.block), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply each scale by the signs of its block."""
        packed, count = payload.packed("negative")
        require_valid(count == payload.numel, payload, f"{count} signs")
        device = payload.tensor("scales").device
        table = _TABLE.to(device, working_dtype(payload.dtype))
        block, factors, extra_exponent = read_scales(payload, table)
        if len(factors) == 1:
            signs = _expand_bits(packed, table * factors)[:count]
        else:
            signs = _expand_bits(packed, table)[:count]
            for part, factor in with_scales(signs, block, factors):
                part.mul_(factor)
        reach = float(factors.max()) if len(factors) else 0.0
        if extra_exponent == 0 and reach <= torch.finfo(payload.dtype).max:
            # Nothing can overflow, so skip the clipping pass.
            return signs.to(payload.dtype).reshape(payload.shape)
        return cast_and_reshape(payload, scale_by_power_of_two(signs, extra_exponent))


def _expand_bits(packed: Tensor, table: Tensor) -> Tensor:
    """Expand packed bits into a new tensor, using a table with one row per byte."""
    if table.device.type != "cpu":
        return table[packed.to(table.device).long()].view(-1)
    out = torch.empty((packed.numel(), 8), dtype=table.dtype)
    # A byte is always in range; without "clip", NumPy would use a temporary buffer.
    np.take(table.numpy(), packed.numpy(), axis=0, out=out.numpy(), mode="clip")
    return out.view(-1)
