"""Rounding of vectors to integer multiples of one step, in cache-sized chunks."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from ...numerics.entries import (
    cache_sized_slices,
    largest_magnitude,
    narrowest_int_dtype,
    sample_vector,
    working_dtype,
)


@dataclass(frozen=True)
class PeakNormalized:
    """A vector normalized by its largest magnitude (its peak), in working precision.

    Normalizing prevents the squares of very large or very small entries from
    overflowing or underflowing.

    Attributes
    ----------
    flat : Tensor
        (d,) the original, unnormalized vector.
    top : Tensor
        The peak as a scalar tensor in working precision; 1 for a zero or empty vector.
    peak : float
        The peak as a float; 0 for a zero or empty vector.
    rms : float
        Root mean square of the normalized entries; 0 for a zero or empty vector.
    """

    flat: Tensor
    top: Tensor
    peak: float
    rms: float

    @staticmethod
    def of(x: Tensor) -> PeakNormalized:
        """Compute the peak and root mean square of a finite tensor."""
        flat = x.reshape(-1)
        work = working_dtype(x.dtype)
        top = largest_magnitude(flat).to(work)
        plain = PeakNormalized(flat, torch.where(top > 0.0, top, 1.0), 0.0, 0.0)
        square = torch.zeros((), dtype=torch.float64, device=flat.device)
        for block in plain.blocks():
            part = plain.part(block).to(torch.float64)
            square += torch.dot(part, part)
        # Transfer both values together, since each transfer synchronizes a GPU.
        peak, total = torch.stack((top.to(torch.float64), square)).tolist()
        return replace(plain, peak=peak, rms=math.sqrt(total / (flat.numel() or 1)))

    def blocks(self) -> Iterator[slice]:
        """Return slices that split the vector into cache-sized chunks."""
        return cache_sized_slices(self.flat.numel(), self.flat.device)

    def part(self, block: slice) -> Tensor:
        """Return a normalized copy of one chunk."""
        # Divide by a tensor: for a Python float, CUDA multiplies by the reciprocal,
        # which is infinite for subnormal values.
        return self.flat[block].to(self.top.dtype) / self.top

    def sample(self, count: int) -> PeakNormalized:
        """Return a sample of at most ``count`` entries, with the same normalization.

        The sample is on the CPU, so searching on it needs no GPU synchronization.
        """
        flat = sample_vector(self.flat, count).cpu()
        return replace(self, flat=flat, top=self.top.cpu())


@dataclass(frozen=True)
class QuantizedLevels:
    """The quantization levels k of a vector, and their error from ``q = x / step``.

    Attributes
    ----------
    levels : Tensor
        (d,) integers.
    energy : float
        ``|k|^2``.
    cross : float
        ``<q - k, k>``.
    error : float
        ``|q - k|^2``.
    """

    levels: Tensor
    energy: float
    cross: float
    error: float

    @property
    def gain(self) -> float:
        """The least-squares factor ``<q, k> / |k|^2`` of the levels; 0 if k is 0."""
        return 1.0 + self.cross / self.energy if self.energy > 0.0 else 0.0

    @property
    def nmse(self) -> float:
        """The normalized squared error ``|q - gain k|^2 / |q|^2``."""
        total = self.error + 2.0 * self.cross + self.energy
        if not self.energy > 0.0:
            return 1.0 if total > 0.0 else 0.0
        return max(self.error - self.cross**2 / self.energy, 0.0) / total


def nearest_levels(x: PeakNormalized, step: float) -> QuantizedLevels:
    """Round to the nearest multiples of ``step``, which is relative to the peak."""
    sums = torch.zeros(3, dtype=torch.float64, device=x.flat.device)

    def nearest(q: Tensor, block: slice) -> Tensor:
        del block
        k = q.round()
        off = q.sub_(k).to(torch.float64)  # exact, since q and k are close
        wide = k.to(torch.float64)
        sums.add_(torch.stack((wide.dot(wide), off.dot(wide), off.dot(off))))
        return k

    levels = to_levels(x, step, nearest)
    return QuantizedLevels(levels, *sums.tolist())


def to_levels(
    x: PeakNormalized, step: float, rounding: Callable[[Tensor, slice], Tensor]
) -> Tensor:
    """Quantize with a given rounding function and a step relative to the peak.

    Parameters
    ----------
    x : PeakNormalized
        The vector. Its magnitudes must be below 2^31 steps.
    step : float
        Positive, unless x is zero.
    rounding : function
        Rounds a chunk of x that is already divided by the step; may work in place.

    Returns
    -------
    Tensor
        (d,) integers in the narrowest dtype; zeros for the zero vector.
    """
    if not x.peak > 0.0:
        return torch.zeros(x.flat.numel(), dtype=torch.int8, device=x.flat.device)
    dtype = narrowest_int_dtype(math.ceil(1.0 / step) + 1)  # rounding may add one
    levels = torch.empty(x.flat.numel(), dtype=dtype, device=x.flat.device)
    for block in x.blocks():
        levels[block] = rounding(x.part(block).div_(step), block)
    return levels
