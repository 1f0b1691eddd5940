"""Natural compression: round each entry to a signed power of two.

For ``2^a <= |t| < 2^(a+1)`` the value t becomes ``sign(t) 2^a`` or
``sign(t) 2^(a+1)``: the nearer one (`Natural`), or the upper one with probability
``(|t| - 2^a) / 2^a`` (`NaturalStochastic`).

Wire cost: one sign bit per nonzero entry, plus the entropy of the exponents. This is
3.54 bits per entry for Gaussian data, and about 2 for the entries that ``topk`` keeps
(the paper counts 9).

References
----------
S. Horvath, C.-Y. Ho, L. Horvath, A. N. Sahu, M. Canini, P. Richtarik, "Natural
Compression for Distributed Deep Learning", 2019, arXiv 1905.10988. A. Beznosikov et
al., "On Biased Compression for Distributed Learning", JMLR 2023, arXiv 2002.12410
(the deterministic form).

Differences: exponents are entropy coded relative to the largest; all dtypes,
subnormal numbers and zeros are covered.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...numerics.entries import bit_pattern, cache_sized_slices, working_dtype
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Contractive,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
    Unbiased,
    check_dtype,
    check_input,
)
from ..common import (
    build_payload,
    cast_and_reshape,
    check_scaling_overflow,
    require_valid,
)

POWERS = Kind(
    4,
    "powers",
    ("top", "exponents", "signs"),
    (Coding.VARINTS, Coding.SYMBOLS, Coding.BITS),
)

_MAX_EXPONENTS = 2200  # more than float64 has, with subnormal numbers
#: Width of the mantissa in bits; the exponent is stored above it.
_MANTISSA_BITS = {torch.float32: 23, torch.float64: 52}
#: Biased exponent that represents zero. Multiplying by 2^64 normalizes all subnormals.
_ZERO = -64
_NAN_EXPONENT = 1 << 14  # larger than all biased exponents

#: Returns the integers to add to the mantissas of a chunk of entries; a carry into the
#: exponent rounds up. The arguments are the chunk and the index of its first entry.
type Carry = Callable[[Tensor, int], Tensor | int]


def _encode_powers(who: str, x: Tensor, carry: Carry | None = None) -> Payload:
    """Round magnitudes to powers of two by manipulating their bit patterns.

    Without ``carry``, round to the nearest power; 1.5 times a power rounds up.
    """
    flat = check_dtype(who, x).reshape(-1)
    work = working_dtype(x.dtype)
    exponents = torch.empty(flat.numel(), dtype=torch.int16, device=flat.device)
    signs = torch.empty(flat.numel(), dtype=torch.bool, device=flat.device)
    used, with_zeros = 0, list[slice]()
    for block in cache_sized_slices(flat.numel(), flat.device):
        part = flat[block].to(work)
        half = 1 << _MANTISSA_BITS[work] - 1
        added = half if carry is None else carry(part, block.start)
        exponents[block], nonzero = _round_exponents(part, added)
        negative = part.signbit()
        if nonzero is not None:
            negative = negative[nonzero]
            with_zeros.append(block)
        signs[used : used + negative.numel()] = negative
        used += negative.numel()
    highest = int(exponents.max()) if flat.numel() else _ZERO
    bias = 2 - math.frexp(torch.finfo(work).tiny)[1]
    if highest - bias >= math.frexp(torch.finfo(x.dtype).max)[1] - 1:
        # There may be NaN or infinity.
        check_scaling_overflow(who, check_input(who, x), 2.0)
    # Symbol 0 is zero, 1 the largest power, 2 half of it, ...
    symbols = exponents.neg_().add_(highest + 1)
    for block in with_zeros:
        part = symbols[block]
        part[part == highest + 1 - _ZERO] = 0
    top = torch.tensor([highest - bias if highest > _ZERO else 0])
    return build_payload(POWERS, x, top=top, exponents=symbols, signs=signs[:used])


def _round_exponents(x: Tensor, carry: Tensor | int) -> tuple[Tensor, Tensor | None]:
    """Return the rounded biased exponents, and a nonzero mask (None if no zeros)."""
    digits = _MANTISSA_BITS[x.dtype]
    bits = bit_pattern(x.abs())
    exponents = (bits + carry) >> digits
    if int(exponents.min()) > 1:
        return exponents, None
    exponents[exponents < 0] = _NAN_EXPONENT  # NaN: its carry reached the sign
    # Subnormal values have no exponent bits, so normalize them first.
    small = bits < 1 << digits
    scaled = bit_pattern(x[small].abs() * 2.0**-_ZERO)
    added = carry[small] if isinstance(carry, Tensor) else carry
    exponents[small] = ((scaled + added) >> digits) + _ZERO
    return exponents, bits != 0


@dataclass(frozen=True)
class Natural(Compressor):
    """Deterministic natural compression: round to the nearest power of two.

    Guarantee: ``Contractive(8/9)``. The ratio of output to input lies in [2/3, 4/3], so
    the relative squared error is at most 1/9, attained at 1.5 times a power of two.
    Wire cost: see the module docstring.

    Raises
    ------
    InputError
        If an entry is within a factor of two of the dtype's largest value.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Natural(), x)
    tensor([ 4.0000, -1.0000,  0.5000,  2.0000])
    """

    name: ClassVar[str] = "natural"
    kind: ClassVar[Kind] = POWERS
    elementwise: ClassVar[bool] = True

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound for base-2 rounding (Beznosikov et al., 2023)."""
        del shape
        return Contractive(8.0 / 9.0)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round each magnitude to the nearest power of two."""
        del rng
        return _encode_powers(self.name, x), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Look up the powers of two in an exact table, and apply the signs."""
        top, signs = payload.tensor("top"), payload.tensor("signs")
        ok = top.numel() == 1 and -1100 < int(top) < 1024
        require_valid(ok, payload, "no usable exponent")
        low, high = payload.bounds("exponents")
        require_valid(
            low >= 0 and high <= _MAX_EXPONENTS, payload, f"exponents {low} to {high}"
        )
        powers = [0.0] + [math.ldexp(1.0, int(top) - i) for i in range(high)]
        table = torch.tensor(powers, dtype=working_dtype(payload.dtype))
        out = payload.mapped("exponents", lambda k: table.to(k.device)[k.long()])
        require_valid(out.numel() == payload.numel, payload, f"{out.numel()} exponents")
        signs, used = signs.to(out.device), 0
        for block in cache_sized_slices(out.numel(), out.device):
            part = out[block]
            nonzero = part != 0.0
            plain = bool(nonzero.all())
            number = part.numel() if plain else int(nonzero.sum())
            negative = signs[used : used + number]
            used += number
            require_valid(used <= signs.numel(), payload, f"{signs.numel()} signs")
            if not plain:
                negative = torch.zeros_like(nonzero).masked_scatter_(nonzero, negative)
            patterns = bit_pattern(part)  # the highest bit is the sign
            patterns |= negative.to(patterns.dtype) << 8 * out.dtype.itemsize - 1
        require_valid(used == signs.numel(), payload, f"{signs.numel()} signs")
        return cast_and_reshape(payload, out)


@dataclass(frozen=True)
class NaturalStochastic(Compressor):
    """Natural compression: round stochastically to an adjacent power of two.

    Guarantee: ``Unbiased(9/8)``, attained at 4/3 times a power of two (Horvath et al.,
    2019, theorem 3). Wire cost: see the module docstring.

    Raises
    ------
    InputError
        If an entry is within a factor of two of the dtype's largest value.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> received(NaturalStochastic(), torch.full((6,), 3.0))
    tensor([4., 4., 4., 4., 2., 2.])
    """

    name: ClassVar[str] = "natural_stochastic"
    elementwise: ClassVar[bool] = True

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound of Horvath et al. (2019), theorem 3."""
        del shape
        return Unbiased(9.0 / 8.0)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round each entry stochastically, without bias."""

        def at_random(part: Tensor, start: int) -> Tensor:
            digits = _MANTISSA_BITS[part.dtype]
            bits = rng.bits32(part.numel(), part.device, start)
            draws = ~bits.to(bit_pattern(part).dtype)
            draws = draws >> 32 - digits if digits < 32 else draws << digits - 32
            return draws & (1 << digits) - 1

        return _encode_powers(self.name, x, at_random), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Decode in the same way as `Natural`."""
        return Natural.decode(payload)
