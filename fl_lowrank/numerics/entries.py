"""Elementwise tensor utilities: bit patterns, chunking and top-k selection.

Everything runs on the device of its input.
"""

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, repeat
from operator import mul
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import InputError
from ..sampling import spread_indices

_BLOCK = 1 << 17  # entries per chunk, sized for the CPU cache
_CHUNK = 1 << 16  # entries scanned at a time during top-k selection
_SAMPLE_SIZE = 1 << 14
_HUGE_BYTES = 1 << 22
_PATTERNS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
#: Exponents at which a power of two becomes 0 and infinity in float64, followed by a
#: table of all powers in that range. It is built from bit patterns, since the importing
#: thread may flush subnormal numbers to zero.
_LOWEST, _HIGHEST = -1075, 1024
_POWERS = torch.tensor(
    [0, *(1 << n for n in range(52)), *(n << 52 for n in range(1, 2048))], device="cpu"
).view(torch.float64)


def working_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype used for computation: float64 for float64, else float32."""
    return torch.float64 if dtype == torch.float64 else torch.float32


def view_as_real(x: Tensor) -> Tensor:
    """View complex values as pairs of reals in a new last dimension; keep others."""
    return torch.view_as_real(x.resolve_conj()) if x.is_complex() else x


def require_real(who: str, dtype: torch.dtype) -> None:
    """Raise `InputError` for a complex dtype, whose imaginary parts would be lost."""
    if dtype.is_complex:
        msg = (
            f"{who}: expected real numbers, found {dtype}; pass complex values as "
            "pairs of real numbers (torch.view_as_real)"
        )
        raise InputError(msg)


def allocate(
    shape: Sequence[int], dtype: torch.dtype, device: torch.device | str = "cpu"
) -> Tensor:
    """Return an uninitialized tensor.

    Unlike PyTorch, NumPy asks for huge pages, which saves most page faults.
    """
    size = math.prod(shape) * dtype.itemsize
    if size < _HUGE_BYTES or str(device) != "cpu":
        return torch.empty(shape, dtype=dtype, device=device)
    return torch.from_numpy(np.empty(size, np.uint8)).view(dtype).view(shape)


def narrowest_int_dtype(most: int) -> torch.dtype:
    """Return the narrowest integer dtype that holds ``-most`` to ``most``."""
    dtypes = (torch.int8, torch.int16, torch.int32, torch.int64)
    return next(dtype for dtype in dtypes if most <= torch.iinfo(dtype).max)


def cache_sized_slices(count: int, device: torch.device) -> Iterator[slice]:
    """Yield cache-sized slices over ``count`` entries; a single slice off the CPU."""
    size = _BLOCK if device.type == "cpu" else max(count, 1)
    for begin in range(0, count, size):
        yield slice(begin, min(begin + size, count))


def sample_vector(values: Tensor, most: int) -> Tensor:
    """Return a representative sample of at most ``most`` entries of a vector."""
    if values.numel() <= most:
        return values
    return values[
        torch.from_numpy(spread_indices(values.numel(), most)).to(values.device)
    ]


def bit_pattern(x: Tensor) -> Tensor:
    """View floating-point numbers as signed integers of the same width.

    For finite non-negative values, the integers have the same order as the floats.
    """
    return x.view(_PATTERNS[x.dtype.itemsize])


@lru_cache
def roots_of_two(parts: int) -> Tensor:
    """Return the powers of ``2^(1 / parts)`` in [1, 2), by repeated square roots."""
    root = 2.0
    for _ in range(parts.bit_length() - 1):
        root = math.sqrt(root)
    powers = accumulate(repeat(root, parts - 1), mul, initial=1.0)
    return torch.tensor([*powers], dtype=torch.float64, device="cpu")


def powers_of_two(numbers: Tensor, parts: int) -> Tensor:
    """Return ``2^(n / parts)`` in float64, bit-identical on every machine.

    The values come from lookup tables, so they do not depend on a library's ``pow``.
    Values outside the range of float64 become 0 or infinity.

    Parameters
    ----------
    numbers : Tensor
        Integers n.
    parts : int
        A power of two, so that the roots need only square roots, which every CPU rounds
        identically.
    """
    numbers = numbers.to(torch.int64)
    whole = torch.div(numbers, parts, rounding_mode="floor")
    root = roots_of_two(parts).to(numbers.device)[numbers - whole * parts]
    return root * _POWERS.to(numbers.device)[whole.clamp(_LOWEST, _HIGHEST) - _LOWEST]


def true_indices(mask: Tensor) -> Tensor:
    """Return the sorted indices at which a boolean vector is true."""
    if mask.device.type != "cpu":
        return mask.nonzero().reshape(-1)
    # On the CPU, NumPy is five times faster than PyTorch for this.
    return torch.from_numpy(np.flatnonzero(mask.numpy()))


def largest_magnitude(x: Tensor) -> Tensor:
    """Return ``max |x|`` as a scalar tensor, or 0 for an empty tensor."""
    if not x.numel():
        return x.new_zeros(())
    low, high = torch.aminmax(x)
    return torch.maximum(low.abs(), high.abs())


def normalised(x: Tensor) -> tuple[Tensor, float]:
    """Return ``x / max |x|`` in working precision, and ``max |x|``.

    Normalizing prevents the squares of very large or very small entries from
    overflowing or underflowing. A zero or empty tensor is returned with scale 0.
    """
    work = x.to(working_dtype(x.dtype))
    top = largest_magnitude(work)
    peak = float(top)
    # Divide by a tensor: for a Python float, CUDA multiplies by the reciprocal, which
    # is infinite for subnormal values.
    return (work / top, peak) if peak > 0.0 else (work, 0.0)


def largest(values: Tensor, k: int) -> Tensor:
    """Return the sorted indices of the ``k`` largest nonzero magnitudes.

    Ties go to the smaller index, so the result is the same on every device. NaN counts
    as the largest magnitude.
    """
    return topk_entries(values, k)[0]


def topk_entries(values: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return the indices that `largest` selects, and the values at those indices."""
    if k >= values.numel():
        found = values.nonzero().reshape(-1)
        return found, values[found]
    among, entries = topk_candidates(values, k)
    magnitude = entries.abs()
    threshold = kth_largest(magnitude, k)
    if threshold > 0:
        chosen = ~(magnitude <= threshold)
        missing = k - int(chosen.count_nonzero())
        chosen[true_indices(magnitude == threshold)[:missing]] = True
    else:
        chosen = magnitude != 0
    places = true_indices(chosen)
    return among.index_select(0, places), entries.index_select(0, places)


def topk_candidates(values: Tensor, k: int) -> tuple[Tensor, Tensor]:
    """Return a superset of the ``k`` entries of largest magnitude, with indices.

    Parameters
    ----------
    values : Tensor
        Shape (d,); NaN counts as the largest magnitude.
    k : int
        Less than d.

    Returns
    -------
    tuple of Tensor
        Sorted int64 indices, and the values at those indices; usually not many more
        than ``k``. If an entry is included, so are all entries of equal or larger
        magnitude.
    """
    d = values.numel()
    if d > 2 * _SAMPLE_SIZE:
        sample = sample_vector(values, _SAMPLE_SIZE).abs()
        # Expected rank within the sample; a margin of five standard deviations rarely
        # fails.
        expected = k * _SAMPLE_SIZE / d
        rank = math.ceil(expected + 5.0 * math.sqrt(expected) + 5.0)
        if rank < sample.numel() // 2:
            floor = kth_largest(sample, rank)
            found = select_by_magnitude(values, floor)
            if len(found[0]) >= k:
                return found
    return torch.arange(d, device=values.device), values


def kth_largest(magnitudes: Tensor, k: int) -> Tensor:
    """Return the ``k``-th largest of at least ``k`` magnitudes, as a scalar tensor."""
    if magnitudes.device.type != "cpu":
        return torch.topk(magnitudes, k, sorted=False).values.min()
    # NumPy is faster: it moves only bit patterns, while PyTorch also moves indices.
    place = magnitudes.numel() - k
    bits = np.partition(bit_pattern(magnitudes.contiguous()).numpy(), place)
    return torch.from_numpy(bits[place : place + 1]).view(magnitudes.dtype)[0]


def select_by_magnitude(values: Tensor, floor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the indices and values of the entries with magnitude >= ``floor``.

    NaN counts as the largest magnitude. ``floor`` is a scalar of the entries' dtype.
    """
    if values.device.type != "cpu":
        found = (~(values.abs() < floor)).nonzero().reshape(-1)  # also selects NaN
        return found, values[found]
    # On the CPU, NumPy scans a sparse mask five times faster than PyTorch. With the
    # sign bit cleared, bit patterns of finite values are ordered by magnitude.
    bits = bit_pattern(values.contiguous()).numpy()
    least = int(bit_pattern(floor))
    magnitude_bits = np.iinfo(bits.dtype).max
    places = list[NDArray[Any]]()
    entries = list[NDArray[Any]]()
    for begin in range(0, max(len(bits), 1), _CHUNK):
        part = bits[begin : begin + _CHUNK]
        reach = np.flatnonzero((part & magnitude_bits) >= least)
        places.append(reach + begin)
        entries.append(part[reach])  # gather while the chunk is in the cache
    found = torch.from_numpy(np.concatenate(places))
    return found, torch.from_numpy(np.concatenate(entries)).view(values.dtype)
