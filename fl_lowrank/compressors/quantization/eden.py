"""EDEN: a random rotation makes the input near-Gaussian, for a Gaussian quantizer.

With ``y = R x`` (`hadamard.rotate`) and ``u = y sqrt(d) / |x|``, each u_i is replaced
by q_i, the nearest of the M levels that are optimal for the normal distribution
(`lloyd_max`). The decoder returns ``s R^T q``. For normal ``u``, q has the error D(M) =
0.363, 0.117, 0.0345, 0.0095 at 1, 2, 3, 4 bits. The two variants differ in the scale s,
given here in units of ``|x| / sqrt(d)``:

- `Eden`: ``s = |u|^2 / <u, q>``, so that ``<C(x), x> = |x|^2`` in every message; error
  D / (1 - D);
- `EdenContractive`: ``s = <u, q> / |q|^2``, the least-squares scale; error D.

Fractional rates: with ``M = floor(2^bits)``, a random subset of the entries has M + 1
levels, and the others have M. The subset is sized so that a fixed-length code would
take ``bits`` per entry. Below one bit, M is 1 and its only level is 0, so a random
subset of k entries is sent as signs, and `Eden` multiplies by d / k. The subset is
derived from the seed of the rotation.

Measured means over seeds, for Gaussian, Student-t3 and Zipf-1 inputs with d = 10^5 to
2^17:

=====  ====================  =================  =======================
bits   NMSE of `Eden`        `EdenContractive`  wire bits per entry
=====  ====================  =================  =======================
0.5    2.14                  0.682              0.50
1      0.571                 0.363              1.00
1.5    0.274                 0.215              1.46
2      0.133                 0.117              1.92
3      0.0358                0.0345             2.83
4      0.0096                0.0095             3.77
=====  ====================  =================  =======================

Wire cost: at most ``bits`` per entry. Signs take one bit each, and symbols with three
or more levels are entropy coded. A seed is also sent, and a 32-bit scale for each
subset (64-bit for float64).

References
----------
S. Vargaftik, R. Ben Basat, A. Portnoy, G. Mendelson, Y. Ben-Itzhak, M. Mitzenmacher,
"EDEN: Communication-Efficient and Robust Distributed Mean Estimation for Federated
Learning", ICML 2022, arXiv 2108.08842; the same authors, "DRIVE: One-bit Distributed
Mean Estimation", NeurIPS 2021, arXiv 2105.08339 (one bit, and the projection scale).

Differences: two Hadamard transforms over overlapping windows instead of one over a
padded vector; fractional rates mix M and M + 1 levels instead of two numbers of bits;
symbols are entropy coded.
"""

import math
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from ...errors import DivergenceError, SettingError
from ...numerics.entries import cache_sized_slices, normalised, working_dtype
from ...numerics.hadamard import rotate, rotate_back, window_length
from ...numerics.lloyd_max import normal_levels
from ...rng import Rng
from ...types import (
    Compressor,
    Contractive,
    Guarantee,
    Kind,
    NoGuarantee,
    Payload,
    Shape,
    State,
    check_input,
)
from ..common import cast_and_reshape, draw_seed
from .eden_payload import (
    EDEN,
    MAX_BITS,
    indices_by_level_count,
    level_values,
    make_payload,
    nearest_levels,
    read_setup,
    split_rate,
    symbol_field_name,
)


class Sums(NamedTuple):
    """Count, ``|u|^2``, ``<u, q>`` and ``|q|^2`` of entries that share a codebook."""

    entries: int
    energy: float
    along: float
    square: float


def _quantise(u: Tensor, rms: float, count: int) -> tuple[Tensor, Sums]:
    """Round entries, in units of ``rms``, to the nearest of ``count`` levels."""
    narrow = torch.uint8 if count <= 1 << 8 else torch.int16
    dtype = torch.bool if count == 2 else narrow
    symbols = torch.empty(u.numel(), dtype=dtype, device=u.device)
    sums = torch.zeros(3, dtype=torch.float64, device=u.device)
    for block in cache_sized_slices(u.numel(), u.device):
        part = u[block] / (rms or 1.0)
        found = nearest_levels(part, count)
        q = level_values(found, count, part.dtype)
        symbols[block] = found
        sums += torch.stack((part.dot(part), part.dot(q), q.dot(q)))
    return symbols, Sums(u.numel(), *sums.tolist())


@dataclass(frozen=True)
class RotatedQuantizer(Compressor):
    """Base of `Eden` and `EdenContractive`, which differ only in the scale.

    Parameters
    ----------
    bits : float
        Bits per entry, in (0, 8]. May be fractional, even below one.
    """

    bits: float = 1.0

    def __post_init__(self) -> None:
        if not 0.0 < self.bits <= MAX_BITS:
            msg = (
                f"{self.name}: expected bits in (0, {MAX_BITS}], found {self.bits}; "
                "try bits=1"
            )
            raise SettingError(msg)
        object.__setattr__(self, "bits", float(self.bits))  # same spec for 2 and 2.0

    @abstractmethod
    def scales(self, sums: Sequence[Sums], d: int) -> list[float]:
        """Return the scale of each subset, in units of ``|x| / sqrt(d)``."""

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Rotate, quantize and compute the scales."""
        work, peak = normalised(check_input(self.name, x).reshape(-1))
        d = work.numel()
        shared = Rng(draw_seed(rng, "rotation"))
        u = rotate(work, shared, overwrite=peak > 0.0)  # at peak 0, work may alias x
        rms = float(torch.linalg.vector_norm(u)) / math.sqrt(max(d, 1))
        levels, fine = split_rate(self.bits, d)
        symbols, sums = {}, []
        for count, place in indices_by_level_count(
            shared, levels, fine, d, u.device
        ).items():
            symbols[count], found = _quantise(u[place], rms, count)
            sums.append(found)
        scales = [s * rms * peak for s in self.scales(sums, d)]
        if not all(map(math.isfinite, scales)):
            msg = (
                f"{self.name}: entries up to {peak:.3g} need a scale that overflows "
                "float64; scale the tensor down"
            )
            raise DivergenceError(msg)
        return make_payload(x, shared.key, levels, symbols, scales), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Look up the levels, scale them, and rotate back."""
        seed, levels, fine, scales = read_setup(payload)
        device = payload.tensor("signs").device
        dtype, d = working_dtype(payload.dtype), payload.numel
        places = indices_by_level_count(Rng(seed), levels, fine, d, device)
        largest = max(scales, default=0.0)
        q = torch.zeros(0, dtype=dtype, device=device)
        if not any(isinstance(place, slice) for place in places.values()):
            q = q.new_zeros(d)
        for (count, place), scale in zip(places.items(), scales, strict=True):
            # Apply only the relative scale here: the full product could overflow
            # float32 before the inverse rotation.
            ratio = scale / (largest or 1.0)

            def scaled(
                symbols: Tensor, count: int = count, ratio: float = ratio
            ) -> Tensor:
                return level_values(symbols, count, dtype).mul_(ratio)

            values = payload.mapped(symbol_field_name(count, levels), scaled)
            if isinstance(place, slice):
                q = values
            else:
                q[place] = values
        wide = rotate_back(q, Rng(seed), overwrite=True)
        return cast_and_reshape(
            payload, wide.to(payload.tensor("scales").dtype).mul_(largest)
        )


@dataclass(frozen=True)
class Eden(RotatedQuantizer):
    """EDEN with the scale that makes it unbiased for a uniformly random rotation.

    Guarantee: none, since the Hadamard rotation is not uniformly distributed over all
    rotations. Short vectors are biased: (2, 1) always becomes (5/3, 5/3), a squared
    bias of ``|x|^2 / 9``. No bias was detected with 256 or more entries, even with only
    one or two nonzero entries (300 pairs of messages, standard error ``0.002 |x|^2`` at
    one bit). With at least one bit, ``<C(x), x> = |x|^2`` in every message. Wire cost
    and errors: see the module docstring.

    Parameters
    ----------
    bits : float
        Bits per entry, in (0, 8]. May be fractional, even below one.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Eden(bits=2.0), x)
    tensor([ 3.3214, -1.2245,  1.2245,  1.2245])
    """

    name: ClassVar[str] = "eden"
    example_specs: ClassVar[tuple[str, ...]] = (
        "eden(bits=1)",
        "eden(bits=2)",
        "eden(bits=4)",
    )
    kind: ClassVar[Kind] = EDEN

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return no guarantee: the proof of unbiasedness needs a uniform rotation."""
        del shape
        return NoGuarantee(
            "a random Hadamard rotation is not uniform over all rotations, so the "
            "result is unbiased only in the limit of many entries"
        )

    def scales(self, sums: Sequence[Sums], d: int) -> list[float]:
        """Return the scale that makes ``<C(x), x>`` d / k times the energy sent."""
        along = sum(s.along for s in sums)
        energy = sum(s.energy for s in sums)
        entries = sum(s.entries for s in sums)
        scale = d / entries * energy / along if along > 0.0 else 0.0
        return [scale] * len(sums)


@dataclass(frozen=True)
class EdenContractive(RotatedQuantizer):
    """EDEN with the least-squares scale, for use with error feedback.

    Guarantee: ``Contractive`` for every input and length; the measured errors are far
    smaller than the proven bound. The k entries with M = 2 levels keep a fraction
    ``max(n / 2d, 1 / k)`` of their energy, where n is the window of the rotation (1/2
    if d is a power of two, attained for d = 2). Entries with more levels keep
    ``1 - h^2 - 3 d / (16 c^2 n)``, where h is half the largest gap between levels and c
    is the outermost level: 0.50, 0.64, 0.80, 0.86 for M = 3, 4, 8, 16. Wire cost: see
    the module docstring.

    Proof, using the bounds in `hadamard`: the projection onto the signs retains
    ``|y|_1^2 / d``. With k of d random entries it retains k/d of that, by Jensen's
    inequality, and always at least the energy divided by k. With more levels, the
    projection is no worse than s = 1, for which the error of u is at most h between the
    outermost levels, and ``(|u| - c)^2 <= u^4 / (16 c^2)`` beyond them.

    Parameters
    ----------
    bits : float
        Bits per entry, in (0, 8]. May be fractional, even below one.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(EdenContractive(bits=2.0), x)
    tensor([ 3.0476, -1.1236,  1.1236,  1.1236])
    """

    name: ClassVar[str] = "eden_contractive"
    example_specs: ClassVar[tuple[str, ...]] = (
        "eden_contractive(bits=1)",
        "eden_contractive(bits=3)",
    )
    norm_nonincreasing: ClassVar[bool] = True

    def guarantee(self, shape: Shape) -> Guarantee:
        """Combine the bounds for the subsets with M and with M + 1 levels."""
        d = math.prod(shape)
        if d == 0:
            return Contractive(1.0)
        levels, fine = split_rate(self.bits, d)
        coarse_kept = _retained_energy_bound(levels, d - fine, d) * (d - fine)
        return Contractive(
            (coarse_kept + _retained_energy_bound(levels + 1, fine, d) * fine) / d
        )

    def scales(self, sums: Sequence[Sums], d: int) -> list[float]:
        """Return the least-squares scale of each subset."""
        del d
        return [s.along / s.square if s.square > 0.0 else 0.0 for s in sums]


def _retained_energy_bound(levels: int, count: int, d: int) -> float:
    """Bound the fraction of energy that ``count`` entries retain with these levels."""
    if levels == 1 or count == 0:
        return 0.0
    n = window_length(d)
    if levels == 2:
        return max(n / (2.0 * d), 1.0 / count)
    table = normal_levels(levels)
    gap, outermost = float(table.diff().max()) / 2.0, float(table[-1])
    return 1.0 - gap**2 - 3.0 * d / (16.0 * outermost**2 * n)
