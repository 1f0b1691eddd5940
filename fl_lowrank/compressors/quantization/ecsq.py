"""Entropy-coded scalar quantization (ECSQ), close to the rate-distortion bound.

With the quantization step ``s rms(x)``, where ``rms(x) = |x| / sqrt d``, the levels are
``k_i = round(x_i / (s rms(x)))``. They are entropy coded together. One scale is also
sent, the least-squares coefficient ``<x, k> / |k|^2``, which minimizes the error for
these levels.

Wire cost, relative to the Gaussian rate-distortion bound of ``log2(1 / nmse) / 2`` bits
per entry: 1.09 times at nmse = 0.02, 1.12 at 0.05, 1.15 at 0.1, 1.22 at 0.2 and 1.35 at
0.4. Data with heavier tails or many zeros cost less.

References
----------
H. Gish, J. N. Pierce, "Asymptotically efficient quantizing", IEEE Transactions on
Information Theory, 1968: uniform levels and an entropy coder are within 1.53 dB (a
quarter bit per entry) of the bound at high rates. N. Farvardin, J. W. Modestino,
"Optimum quantizer performance for a class of non-Gaussian memoryless sources", IEEE
Transactions on Information Theory, 1984: nearly so at all rates.

Difference: all levels share one scale instead of having a centroid each, so the method
works for any distribution.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...rng import Rng
from ...types import (
    Compressor,
    Contractive,
    Guarantee,
    NoGuarantee,
    Payload,
    Shape,
    State,
    check_input,
)
from .rounding import PeakNormalized, QuantizedLevels, nearest_levels
from .sparse_dithering import MIN_ERROR, SparseDithering, levels_payload

#: Finer steps would be lost to floating-point rounding; coarser steps are useless.
LEAST_STEP, LARGEST_STEP = 2.0 * math.sqrt(MIN_ERROR), 1000.0
_TOLERANCE = 0.99  # the search stops within this fraction of the target error or step
_SAMPLE_SIZE = 1 << 15  # entries sampled for the first phase of the step search
_MAX_TRIALS = 40


def check_step(who: str, step: float | None, nmse: float | None, below: float) -> None:
    """Raise `SettingError` unless either ``step`` or ``nmse`` is set and valid."""
    if (step is None) == (nmse is None):
        msg = (
            f"{who}: expected either step or nmse, found step={step} and nmse={nmse}; "
            f"write {who}(step=1.0) or {who}(nmse=0.1)"
        )
        raise SettingError(msg)
    if step is not None and not LEAST_STEP <= step <= LARGEST_STEP:
        msg = (
            f"{who}: expected step in [{LEAST_STEP}, {LARGEST_STEP}] times the rms of "
            f"the tensor, found {step}; try step=1.0"
        )
        raise SettingError(msg)
    if nmse is not None and not MIN_ERROR <= nmse < below:
        msg = (
            f"{who}: expected nmse in [{MIN_ERROR}, {below:g}), found {nmse}; try "
            "nmse=0.1"
        )
        raise SettingError(msg)


@dataclass(frozen=True)
class Ecsq(Compressor):
    """Entropy-coded scalar quantization: round to the nearest multiple of a step.

    This is the best scalar quantizer in this package at all rates.

    Guarantee, for every message: ``Contractive(1 - nmse)``, or
    ``Contractive(1 - step^2 / 4)`` for step < 2, since no entry has an error above half
    a step. Both bounds are attained in the limit. Wire cost: see the module docstring.

    With ``nmse``, the encoder searches for the largest step whose error is at most
    ``nmse``. The search stops when the error is within 1% of the target, or when the
    step is within 1% of a step that exceeds the target. The second condition is needed
    because the error can be discontinuous, for example if the tensor has few distinct
    magnitudes. A step of ``2 sqrt nmse`` meets the target for every tensor.

    Parameters
    ----------
    step : float, optional
        Quantization step relative to the root mean square of the tensor, in [0.002,
        1000]. For Gaussian data, the NMSE is about ``step^2 / 12`` for steps up to 1,
        and 0.4 at step 2.63.
    nmse : float, optional
        Target normalized squared error (NMSE), in [1e-6, 1), instead of ``step``.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Ecsq(step=1.0), x)
    tensor([ 3.0000, -1.5000,  0.0000,  1.5000])
    """

    name: ClassVar[str] = "ecsq"
    example_specs: ClassVar[tuple[str, ...]] = (
        "ecsq(nmse=0.1)",
        "ecsq(nmse=0.01)",
        "ecsq(nmse=0.4)",
    )

    step: float | None = None
    nmse: float | None = None

    def __post_init__(self) -> None:
        check_step(self.name, self.step, self.nmse, 1.0)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Bound the error by half a step for each entry, or by ``nmse``."""
        del shape
        if self.nmse is not None:
            return Contractive(1.0 - self.nmse)
        assert self.step is not None
        if self.step < 2.0:
            return Contractive(1.0 - self.step**2 / 4.0)
        return NoGuarantee(
            f"entries below half of step={self.step} are rounded to zero, which may "
            "be all entries"
        )

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Round to levels, then compute the least-squares scale."""
        del rng
        scaled = PeakNormalized.of(check_input(self.name, x))
        if self.step is not None:
            step = self.step * scaled.rms
            rounded = nearest_levels(scaled, step)
        else:
            assert self.nmse is not None
            step, rounded = _quantize_to_nmse(scaled, self.nmse)
        # The scale is a weighted mean of x_i / k_i over nonzero k_i, so it can exceed
        # the peak only through rounding.
        scale = min(step * rounded.gain, 1.0) * scaled.peak
        return levels_payload(x, scale, rounded.levels), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply the levels by the scale."""
        return SparseDithering.decode(payload)


def _quantize_to_nmse(x: PeakNormalized, nmse: float) -> tuple[float, QuantizedLevels]:
    """Return the largest step whose error is at most ``nmse``, and its levels."""
    if not x.peak > 0.0:
        return 0.0, nearest_levels(x, 0.0)
    # At ``low`` every entry meets the error target; at ``high`` all levels are 0.
    low, high = 2.0 * math.sqrt(nmse) * x.rms, 2.001
    gaussian, slope = _gaussian_step(nmse)
    start = gaussian * x.rms
    if x.flat.numel() > 4 * _SAMPLE_SIZE:
        sample = x.sample(_SAMPLE_SIZE)
        start = search_step(
            lambda step: nearest_levels(sample, step).nmse,
            nmse,
            low,
            high,
            start,
            slope,
        )
    best: QuantizedLevels | None = None  # the last accepted trial has the largest step

    def error(step: float) -> float:
        nonlocal best
        rounded = nearest_levels(x, step)
        if rounded.nmse <= nmse:
            best = rounded
        return rounded.nmse

    step = search_step(error, nmse, low, high, start, slope)
    return step, best or nearest_levels(x, step)


@lru_cache(maxsize=64)
def _gaussian_step(nmse: float) -> tuple[float, float]:
    """Return the relative step for Gaussian data, and the log-log slope of the error.

    Model updates are usually so close to Gaussian that a search from this starting
    point ends after one or two trials.
    """
    places = (torch.arange(4096, dtype=torch.float64) + 0.5) / 4096
    x = PeakNormalized.of(torch.special.ndtri(places))

    def error(step: float) -> float:
        return nearest_levels(x, step * x.rms).nmse

    low = 2.0 * math.sqrt(nmse)
    step = search_step(error, nmse, low, 2.001 / x.rms, math.sqrt(3.0) * low, 2.0)
    slope = math.log(error(1.05 * step) / error(step / 1.05)) / math.log(1.05**2)
    return step, slope


def search_step(
    error: Callable[[float], float],
    most: float,
    low: float,
    high: float,
    start: float,
    slope: float,
) -> float:
    """Search for a step whose error is close to, but not above, ``most``.

    ``low`` must meet the target and ``high`` must exceed it. The search uses the secant
    method on the logarithms of step and error, starting with the given ``slope``, and
    falls back to bisection if a secant leaves the bracket.
    """
    log_target = math.log(most * (1.0 + _TOLERANCE) / 2.0)
    step, last = min(max(start, low), high), None
    for _ in range(_MAX_TRIALS):
        found = error(step)
        if found <= most:
            low = step
        else:
            high = step
        if _TOLERANCE * most <= found <= most or low >= _TOLERANCE * high:
            break
        point = math.log(step), math.log(max(found, 1e-300))
        if last is not None and point[0] != last[0]:
            slope = (point[1] - last[1]) / (point[0] - last[0])
        last = point
        guess = point[0] + (log_target - point[1]) / min(max(slope, 0.5), 4.0)
        inside = math.log(low) < guess < math.log(high)
        step = math.exp(guess) if inside else math.sqrt(low * high)
    return low
