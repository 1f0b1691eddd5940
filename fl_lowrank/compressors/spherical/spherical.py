"""Spherical compression: send the index of the first random direction near a block.

The tensor is split into blocks of m entries, the last one zero-padded. For a block x,
directions u_1, u_2, ..., uniform on the sphere, are drawn from a seed until
``cos(u_T, x) >= q``. The index T and a scale are sent, and the decoder generates u_T
directly. Each draw is accepted with the probability P of a spherical cap
(`log_cap_probability`), so T is geometrically distributed and costs about 1.5
bits more than ``-log2 P``, the lower bound for a random direction.

The scale is a power of ``g = 2^(1/L)``. The number of levels per octave, L, is the
value in {1, 2, 4, 8, 16} that minimizes the cost.

- `Spherical`: the projection ``<x, u_T>``, rounded to the nearest power, so that its
  ratio is within ``1 -+ e`` with ``e = (g - 1) / (g + 1)``. With
  ``q^2 (1 - e^2) = 1 - alpha`` the error ``1 - cos^2 (1 - (ratio - 1)^2)`` is at most
  alpha.
- `SphericalUnbiased`: ``|x| / k``, rounded stochastically without bias, where k is the
  mean cosine of accepted directions at ``q^2 = 1 - alpha``. By symmetry,
  ``E u_T = k x / |x|``.

All blocks of a message share the directions, and each message uses a new seed. Neither
guarantee needs independent blocks, and a draw then costs one inner product per block,
about 7 ns on one core. A block needs ``1 / P`` draws on average, which grows as
``alpha^(-m / 2)``. The method therefore suits only small layers or small m: 10^5
entries take 0.3 s at alpha = 0.2 and m = 8, and 25 s at alpha = 0.1 and m = 10.
Settings with ``1 / P`` above 2^22 are rejected, and a block that has found no direction
after ``32 / P`` draws is sent uncompressed.

Wire cost: per block, about ``-log2 P + 2`` bits (+ 1.5 for the unbiased form, whose cap
is not narrowed) plus the entropy of the scale, which is 1 to 3 bits for Gaussian data.
This is 1.13 bits per entry at alpha = 0.5 and m = 8, 0.85 at alpha = 0.5 and m = 16,
and 2.36 at alpha = 0.1 and m = 8.

References
----------
A. Albasyoni, M. Safaryan, L. Condat, P. Richtarik, "Optimal Gradient Compression for
Distributed and Federated Learning", 2020, arXiv 2010.03246, spherical compression.

Differences: the method is applied blockwise. The projection is sent instead of
``sqrt(1 - alpha) |x|``. Scales are quantized, and both guarantees account for that. The
unbiased form is the paper's operator divided by its mean shrinkage.
"""

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

import torch
from torch import Tensor

from ...codecs.numbers import decode_raw, encode_raw
from ...codecs.rice import decode_rice, encode_rice
from ...errors import SettingError
from ...numerics.entries import normalised, powers_of_two, working_dtype
from ...numerics.spherical_caps import cap_mean_cosine, log_cap_probability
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
    check_input,
)
from ..common import (
    build_payload,
    cast_and_reshape,
    check_scaling_overflow,
    draw_seed,
    require_valid,
)
from .direction_search import find_directions, mean_draws, rows_at_once
from .log_scales import (
    STEPS,
    highest_level,
    relative_variance,
    round_stochastically,
    round_to_nearest_level,
    spread,
)
from .random_directions import MAX_DIMENSIONS, counters_per_direction, directions_at

SPHERICAL = Kind(
    16,
    "spherical",
    ("settings", "scales", "numbers", "plain", "rest"),
    (Coding.VARINTS, Coding.SYMBOLS, Coding.RAW, Coding.INDICES, Coding.RAW),
)

MIN_ERROR = 0.01
#: Limit on the expected draws per block; more would take too long.
MAX_MEAN_DRAWS = 1 << 22
#: Limit on entries times expected draws per block: about 20 minutes on one core. Spec
#: strings arrive over the network, so the work they can request must be bounded.
MAX_PRODUCTS = 1 << 40
_MAX_SPAN = 2200  # maximum octaves between scales; exceeds the range of float64


@lru_cache
def _choose_cap_and_steps(alpha: float, block: int) -> tuple[float, int]:
    """Return the angular error and the levels per octave that cost the fewest bits.

    Doubling the levels costs nearly one bit per block, while a smaller cap increases
    ``-log2 P``.
    """
    choices = []
    for steps in STEPS:
        left = 1.0 - (1.0 - alpha) / (1.0 - spread(steps) ** 2)
        if left > 0.0:
            nats = 0.8 * math.log(steps) - log_cap_probability(block, left)
            choices.append((nats, left, steps))
    _, left, steps = min(choices)
    return left, steps


def _check(who: str, alpha: float, block: int) -> None:
    if not MIN_ERROR <= alpha < 1.0:
        msg = (
            f"{who}: expected alpha in (0, 1) and at least {MIN_ERROR}, found "
            f"{alpha}; use sparse_dithering for smaller errors"
        )
        raise SettingError(msg)
    if not 2 <= block <= MAX_DIMENSIONS:
        msg = (
            f"{who}: expected a block of 2 to {MAX_DIMENSIONS} entries, found {block}; "
            "try block=8"
        )
        raise SettingError(msg)


def _check_draws(who: str, alpha: float, block: int, left: float) -> None:
    draws = mean_draws(block, left)
    if draws <= MAX_MEAN_DRAWS:
        return
    fits = (m for m in range(block, 1, -1))
    fit = next(
        m
        for m in fits
        if mean_draws(m, _choose_cap_and_steps(alpha, m)[0]) <= MAX_MEAN_DRAWS
    )
    msg = (
        f"{who}: expected at most {MAX_MEAN_DRAWS} draws per block, found {draws:.2g} "
        f"on average with alpha={alpha} and block={block}; use block={fit} for this "
        "alpha"
    )
    raise SettingError(msg)


def _split_into_blocks(flat: Tensor, block: int) -> Tensor:
    """Reshape a vector to (n, block), zero-padding the last row."""
    count = -(-flat.numel() // block)
    return torch.nn.functional.pad(flat, (0, count * block - flat.numel())).reshape(
        count, block
    )


@dataclass(frozen=True)
class Caps(Compressor):
    """Base of `Spherical` and `SphericalUnbiased`.

    Parameters
    ----------
    alpha : float
        Squared sine of the largest accepted angle, in [0.01, 1).
    block : int
        Entries per block, 2 to 64. Larger blocks need fewer bits per entry, but
        exponentially more draws.
    """

    alpha: float = 0.5
    block: int = 8

    def __post_init__(self) -> None:
        _check(self.name, self.alpha, self.block)
        _check_draws(self.name, self.alpha, self.block, self.error())

    def error(self) -> float:
        """Return the bound on the squared sine between a block and its direction."""
        return self.alpha

    def check_time(self, numel: int) -> None:
        """Reject a tensor for which the direction search would take too long.

        Raises
        ------
        SettingError
            If ``numel`` entries need too many draws.
        """
        draws = mean_draws(self.block, self.error())
        if numel * draws > MAX_PRODUCTS:
            msg = (
                f"{self.name}: expected at most {MAX_PRODUCTS / numel:.2g} draws per "
                f"block for a tensor with {numel} entries, found {draws:.2g} on "
                f"average with {self}; choose a smaller block"
            )
            raise SettingError(msg)

    def _encode_blocks(self, x: Tensor, rng: Rng, scale_rng: Rng | None) -> Payload:
        """Encode ``x``, rounding scales stochastically if given ``scale_rng``."""
        flat = x.reshape(-1)
        self.check_time(flat.numel())
        _, steps = _choose_cap_and_steps(self.alpha, self.block)
        seed = draw_seed(rng, "directions")
        blocks = _split_into_blocks(flat, self.block)
        work, peak = normalised(blocks.to(torch.float64))
        found = find_directions(work, Rng(seed), self.error())
        # The peak's exponent is added to the levels, where it cannot underflow.
        mantissa, exponent = math.frexp(peak)
        if scale_rng is None:
            levels = round_to_nearest_level(
                found.norms * found.cosines * mantissa, steps
            )
        else:
            shrinkage = cap_mean_cosine(self.block, self.alpha)
            amounts = found.norms / shrinkage * mantissa
            draws = scale_rng.uniform(amounts.numel(), amounts.device).to(torch.float64)
            levels = round_stochastically(amounts, steps, draws)
        levels = levels + exponent * steps
        top = int(levels.max()) if levels.numel() else 0
        scales = torch.zeros(len(work), dtype=torch.int32, device=x.device)
        # Symbol 0 marks a block without a direction, 1 the largest scale, 2 the next
        # smaller one, and so on.
        scales[found.coded] = (top + 1 - levels).to(scales.dtype)
        return build_payload(
            SPHERICAL,
            x,
            settings=torch.tensor([seed, self.block, steps, top]),
            scales=scales,
            numbers=decode_raw(encode_rice(found.numbers), torch.uint8),
            plain=found.plain,
            rest=blocks[found.plain].reshape(-1),
        )

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Regenerate the directions from their indices and scale them."""
        seed, block, steps, top = _read_settings(payload)
        scales, plain = payload.tensor("scales"), payload.tensor("plain")
        rest = payload.tensor("rest")
        count = -(-payload.numel // block)
        require_valid(scales.numel() == count, payload, f"{scales.numel()} scales")
        low, high = (int(v) for v in scales.aminmax()) if count else (0, 0)
        fits = low >= 0 and high <= _MAX_SPAN * steps + 1
        require_valid(fits, payload, f"scales {low} to {high}")
        plain = plain.to(scales.device)
        fits = not plain.numel() or int(plain[-1]) < count
        require_valid(
            fits and not bool(scales[plain].any()),
            payload,
            "invalid indices of uncompressed blocks",
        )
        fits = rest.numel() == plain.numel() * block and rest.dtype == payload.dtype
        require_valid(fits, payload, f"{rest.numel()} uncompressed entries")
        coded = scales.nonzero().reshape(-1)
        numbers = _read_direction_indices(payload, coded.numel(), block).to(
            scales.device
        )
        out = torch.zeros(
            count, block, dtype=working_dtype(payload.dtype), device=scales.device
        )
        out[plain] = rest.reshape(-1, block).to(out)
        size = rows_at_once(out.device)
        for rows, number in zip(
            torch.split(coded, size), torch.split(numbers, size), strict=True
        ):
            scale = powers_of_two(top + 1 - scales[rows], steps)
            direction = directions_at(Rng(seed), number, block)
            out[rows] = (direction * scale[:, None]).to(out)
        return cast_and_reshape(payload, out.reshape(-1)[: payload.numel])


def _read_direction_indices(payload: Payload, count: int, block: int) -> Tensor:
    """Read the indices of ``count`` directions from a payload."""
    packed = payload.tensor("numbers")
    require_valid(
        packed.dtype == torch.uint8, payload, f"direction indices of {packed.dtype}"
    )
    numbers = decode_rice(encode_raw(packed), count)
    highest = int(numbers.max()) if count else 0
    fits = (highest + 1) * counters_per_direction(block) <= 1 << 32
    require_valid(fits, payload, f"direction {highest}")
    return numbers


def _read_settings(payload: Payload) -> tuple[int, int, int, int]:
    """Read the seed, block size, levels per octave and top level from a payload."""
    settings = payload.tensor("settings").tolist()
    require_valid(len(settings) == 4, payload, f"{len(settings)} settings")
    seed, block, steps, top = settings
    fits = (
        payload.dtype.is_floating_point
        and seed >= 0
        and 2 <= block <= MAX_DIMENSIONS
        and steps in STEPS
        and -_MAX_SPAN * steps < top <= highest_level(steps)
    )
    require_valid(fits, payload, f"settings {settings}")
    return seed, block, steps, top


@dataclass(frozen=True)
class Spherical(Caps):
    """Send each block as the index of a nearby random direction and a scale.

    Guarantee: ``Contractive(1 - alpha)``, for every input in every message. Wire cost
    and time: see the module docstring.

    Parameters
    ----------
    alpha : float
        Bound on the relative squared error, in [0.01, 1).
    block : int
        Entries per block, 2 to 64. Larger blocks need fewer bits per entry, but
        exponentially more draws.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Spherical(alpha=0.2, block=4), x)
    tensor([ 3.6427, -0.0612,  1.0903,  1.2402])
    """

    name: ClassVar[str] = "spherical"
    example_specs: ClassVar[tuple[str, ...]] = (
        "spherical(alpha=0.5, block=8)",
        "spherical(alpha=0.2, block=6)",
    )
    kind: ClassVar[Kind] = SPHERICAL

    def error(self) -> float:
        """Return alpha minus the error that rounding the scale may add."""
        return _choose_cap_and_steps(self.alpha, self.block)[0]

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the error bound alpha (Albasyoni et al., 2020)."""
        self.check_time(math.prod(shape))
        return Contractive(1.0 - self.alpha)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Find a direction for each block and quantize the projection onto it."""
        # Only float64 input can overflow; values of other dtypes are clipped on
        # decoding.
        wide = check_input(self.name, x).to(torch.float64)
        check_scaling_overflow(self.name, wide, 2.0 * math.sqrt(self.block))
        return self._encode_blocks(x.detach(), rng, None), state


@dataclass(frozen=True)
class SphericalUnbiased(Caps):
    """Spherical compression, divided by its mean shrinkage to be unbiased.

    Guarantee: ``Unbiased((1 + v) / k^2)``, where k is the mean cosine of an accepted
    direction and ``v = (g - 1)^2 / (4 g)`` is the variance of a rounded scale. Without
    v, this is below ``1 / (1 - alpha)``. Wire cost and time: see the module docstring.

    Parameters
    ----------
    alpha : float
        Squared sine of the largest accepted angle, in [0.01, 1).
    block : int
        Entries per block, 2 to 64. Larger blocks need fewer bits per entry, but
        exponentially more draws.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(SphericalUnbiased(alpha=0.2, block=4), x)
    tensor([ 3.6427, -0.0612,  1.0903,  1.2402])
    """

    name: ClassVar[str] = "spherical_unbiased"
    example_specs: ClassVar[tuple[str, ...]] = (
        "spherical_unbiased(alpha=0.5, block=8)",
    )

    def guarantee(self, shape: Shape) -> Guarantee:
        """Combine the variances of scale and direction, which are independent."""
        self.check_time(math.prod(shape))
        _, steps = _choose_cap_and_steps(self.alpha, self.block)
        shrinkage = cap_mean_cosine(self.block, self.alpha)
        return Unbiased((1.0 + relative_variance(steps)) / shrinkage**2)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Find directions, divide by the mean shrinkage, and round stochastically."""
        shrinkage = cap_mean_cosine(self.block, self.alpha)
        reach = 2.0 * math.sqrt(self.block) / shrinkage
        check_scaling_overflow(self.name, check_input(self.name, x), reach)
        return self._encode_blocks(x.detach(), rng, rng.child("scales")), state
