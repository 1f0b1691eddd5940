"""The payload format of subtractive dither: levels and the seed of the noise.

The noise u of an entry is a 32-bit counter-based hash, mapped to [-1/2, 1/2]. The level
is ``k = round(q + u)``, and the decoder computes ``k - u`` times the scale. The encoder
makes two choices and records them in the header (seed, fold flag, lowest level, number
of levels for pairing):

- Whether the levels are folded, that is, sent as ``sign(u) k``. With a coarse step,
  levels tend to have the sign of u, so folding exploits one bit that the decoder
  already knows.
- Whether two levels are coded as one symbol.
"""

import torch
from torch import Tensor

from ...numerics.entries import cache_sized_slices
from ...rng import Rng
from ...types import Coding, Kind, Payload
from ..common import build_payload, cast_and_reshape, draw_seed, require_valid
from .rounding import PeakNormalized, to_levels
from .sparse_dithering import scale_tensor

DITHERED = Kind(
    14,
    "dithered",
    ("head", "scale", "levels"),
    (Coding.VARINTS, Coding.RAW, Coding.SYMBOLS),
)

_SAMPLE_SIZE = 1 << 14  # entries sampled to decide whether folding saves bits
#: Levels are coded in pairs if there are this many entries per possible pair. That
#: halves the work of the entropy coder, and the larger table is then negligible.
_PER_PAIR = 1024
#: Maps 32-bit integers to [-1/2, 1/2], identically on every device.
_UNIT = 2.0**-32


def _fold(levels: Tensor, bits: Tensor) -> Tensor:
    """Multiply levels by the sign of the noise, in place. This is its own inverse."""
    return levels.mul_((bits >> 31).bitwise_or_(1))


def _folding_saves_bits(sample: PeakNormalized, step: float, noise: Rng) -> bool:
    """Estimate from a sample whether folding lowers the entropy of the levels."""
    if not sample.peak > 0.0:
        return False
    q = sample.part(slice(None)).div_(step)
    bits = noise.bits32(q.numel(), q.device)
    plain = q.add_(bits.to(q.dtype), alpha=_UNIT).round_().clamp_(-32, 32)
    before = _entropy_nats(plain)
    return _entropy_nats(_fold(plain, bits)) < 0.997 * before


def _entropy_nats(levels: Tensor) -> float:
    """Return the empirical entropy, in nats, of levels between -32 and 32."""
    counts = torch.bincount(levels.to(torch.int64) + 32).to(torch.float64)
    return float(torch.special.entr(counts / counts.sum()).sum())


def encode_dithered(
    x: PeakNormalized, like: Tensor, step: float, factor: float, rng: Rng
) -> Payload:
    """Quantize a tensor with dither noise, and build its payload.

    Parameters
    ----------
    x : PeakNormalized
        The normalized tensor.
    like : Tensor
        A tensor with the payload's shape and dtype.
    step : float
        Quantization step, relative to the root mean square.
    factor : float
        Extra factor applied to the decoded values.
    rng : Rng
        Source of the noise seed.

    Returns
    -------
    Payload
        A payload of kind DITHERED.
    """
    seed = draw_seed(rng, "dither")
    noise, unit = Rng(seed), step * x.rms
    folded = _folding_saves_bits(x.sample(_SAMPLE_SIZE), unit, noise)

    def with_noise(q: Tensor, block: slice) -> Tensor:
        bits = noise.bits32(q.numel(), q.device, block.start)
        k = q.add_(bits.to(q.dtype), alpha=_UNIT).round_()
        return _fold(k, bits) if folded else k

    levels, low, base = _pair_levels(to_levels(x, unit, with_noise))
    head = torch.tensor([seed, int(folded), low, base])
    scale = scale_tensor(like, factor * unit * x.peak)
    return build_payload(DITHERED, like, head=head, scale=scale, levels=levels)


def _pair_levels(levels: Tensor) -> tuple[Tensor, int, int]:
    """Pair adjacent levels; return the symbols, lowest level and number of levels.

    If pairing is not worthwhile, return ``(levels, 0, 0)``.
    """
    low, high = map(int, levels.aminmax()) if levels.numel() else (0, 0)
    base = high - low + 1
    if base < 2 or base**2 * _PER_PAIR > levels.numel():
        return levels, 0, 0
    if levels.numel() % 2:
        levels = torch.cat((levels, levels.new_tensor([low])))
    first, second = levels.reshape(-1, 2).to(torch.int32).unbind(1)
    return (first - low).mul_(base).add_(second).sub_(low), low, base


def _unpair_levels(payload: Payload, symbols: Tensor, low: int, base: int) -> Tensor:
    """Split paired symbols into levels, as float32, which represents them exactly."""
    numel = payload.numel
    ok = base >= 2 and base**2 * _PER_PAIR <= numel and abs(low) < 1 << 24
    require_valid(ok, payload, f"pairs of {base} levels from {low}")
    require_valid(
        symbols.numel() == (numel + 1) // 2, payload, f"{symbols.numel()} pairs"
    )
    least, most = map(int, symbols.aminmax())
    require_valid(0 <= least <= most < base**2, payload, f"pairs {least} to {most}")
    levels = torch.arange(low, low + base, dtype=torch.float32, device=symbols.device)
    pairs = torch.cartesian_prod(levels, levels)
    return pairs.index_select(0, symbols).view(-1)[:numel]


def decode_dithered(payload: Payload) -> Tensor:
    """Regenerate the noise, subtract it from the levels, and apply the scale.

    Raises
    ------
    WireError
        If the fields contradict each other.
    """
    head, scale = payload.tensor("head").tolist(), payload.tensor("scale")
    require_valid(
        len(head) == 4 and head[0] >= 0 and head[1] in (0, 1), payload, "invalid header"
    )
    require_valid(scale.numel() == 1 and scale.is_floating_point(), payload, "no scale")
    seed, folded, low, base = head
    levels = payload.tensor("levels")
    if base:
        levels = _unpair_levels(payload, levels, low, base)
    require_valid(levels.numel() == payload.numel, payload, f"{levels.numel()} levels")
    out, noise = levels.to(scale.dtype), Rng(seed)
    for block in cache_sized_slices(payload.numel, out.device):
        bits = noise.bits32(block.stop - block.start, out.device, block.start)
        part = _fold(out[block], bits) if folded else out[block]
        part.sub_(bits.to(part.dtype), alpha=_UNIT).mul_(scale.to(part.device))
    return cast_and_reshape(payload, out)
