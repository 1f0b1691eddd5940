"""Matrix products at full precision, and bit-identical across machines.

An application may allow PyTorch to round the operands of float32 products to TF32 or
bfloat16. The resulting error of 1e-3 is fine for training, but the compressors'
guarantees, and state that the client and server must keep in sync, need full precision.
The setting is process-wide and belongs to the application, so this module does not
change it. Instead, if the setting allows rounding, products are computed in float64.

Decoders need more: the summation order depends on the CPU, the number of threads and
the BLAS library, yet the server and the clients must decode a downlink message to
identical bits. `exact_product` therefore first rounds the operands to so few bits that
every partial sum is exact in float64.
"""

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

#: The PyTorch backend that holds the matmul precision setting, by device type.
_BACKENDS = {"cpu": "mkldnn", "cuda": "cuda"}
_SIGNIFICAND_BITS = 53  # significand bits of float64
_SMALLEST = 2.0**-1022
_TILE = 1 << 18  # entries per output tile, sized for the CPU cache
_WIDTH = 1 << 12


def product(a: Tensor, b: Tensor) -> Tensor:
    """Return ``a @ b`` at full precision, in the dtype of ``a``."""
    work = product_dtype(a)
    return (a.to(work) @ b.to(work)).to(a.dtype)


def multiply_batches(a: Tensor, b: Tensor) -> Tensor:
    """Return ``a @ b`` for two batches of matrices, whose inner size may be 1.

    On CUDA, PyTorch sends such outer products to Triton, which first compiles a kernel.
    """
    return a * b if a.shape[-1] == 1 else a @ b


def product_dtype(x: Tensor) -> torch.dtype:
    """Return the dtype in which products with ``x`` are computed at full precision."""
    if x.dtype != torch.float32 or x.device.type not in _BACKENDS:
        return x.dtype
    backend = getattr(torch.backends, _BACKENDS[x.device.type])
    keeps = backend.matmul.fp32_precision in ("none", "ieee")
    return x.dtype if keeps else torch.float64


def exact_product(
    a: Tensor, b: Tensor, dtype: torch.dtype, *, out: Tensor | None = None
) -> Tensor:
    """Return ``a @ b``, bit-identical on every machine.

    In float32, this is as accurate as an ordinary product and only slightly slower. In
    float64 it takes three products, and the error grows from 1e-15 for small k to 1e-13
    for k = 1000, relative to a row of ``a`` times a column of ``b``.

    Parameters
    ----------
    a, b : Tensor
        (m, k) and (k, n), floating-point.
    dtype : torch.dtype
        Dtype of the result, float32 or float64.
    out : Tensor, optional
        (m, n) tensor of that dtype, which receives the result.
    """
    count = a.shape[1]
    if out is None:
        out = a.new_empty(a.shape[0], b.shape[1], dtype=dtype)
    if not count or not out.numel():
        return out.zero_()
    both = _SIGNIFICAND_BITS - (count - 1).bit_length()  # bits shared by both operands
    a, b = a.to(torch.float64), b.to(torch.float64)
    left, right = (
        _round_to_bits(a, both // 2, 1),
        _round_to_bits(b, both - both // 2, 0),
    )
    rest = list[tuple[Tensor, Tensor]]()
    if dtype == torch.float64:  # also multiply the rounding remainders
        rest.append((left, _round_to_bits(b - right, both - both // 2, 0)))
        rest.append((_round_to_bits(a - left, both // 2, 1), right))
    room = a.new_empty(0)
    for rows, columns in _tiles(out):
        tile = out[rows, columns]
        if room.numel() < tile.numel():
            room = a.new_empty(tile.numel())
        part = room[: tile.numel()].view(tile.shape)
        tile.copy_(torch.mm(left[rows], right[:, columns], out=part))
        tile += 0.0  # the sign of a zero sum depends on the matrix kernel
        for x, y in rest:
            tile += torch.mm(x[rows], y[:, columns], out=part)
    return out


def _round_to_bits(x: Tensor, digits: int, dim: int) -> Tensor:
    """Round to ``digits`` bits, relative to the largest magnitude along ``dim``."""
    peak = x.abs().amax(dim, keepdim=True)
    mantissa, _ = torch.frexp(peak)
    # The grid spacing, clamped so that its reciprocal cannot overflow.
    grid = (peak / (mantissa * 2.0**digits)).clamp_(min=_SMALLEST)
    grid = torch.where(peak > 0.0, grid, 1.0)
    return (x / grid).round_().mul_(grid)


def _tiles(out: Tensor) -> Iterator[tuple[slice, slice]]:
    """Yield tiles of a matrix that fit the CPU cache; one tile on other devices."""
    m, n = out.shape
    width = min(n, _WIDTH) if out.device.type == "cpu" else n
    height = max(_TILE // width, 1) if out.device.type == "cpu" else m
    for left in range(0, n, width):
        for top in range(0, m, height):
            yield slice(top, top + height), slice(left, left + width)


def ordered_sum(x: Tensor) -> Tensor:
    """Sum along the first dimension in a fixed order, the same on every machine.

    This is pairwise summation, so the error grows only logarithmically with the number
    of rows.
    """
    while len(x) > 1:
        half = (len(x) + 1) // 2
        rest, x = x[half:], x[:half].clone()
        x[: len(rest)] += rest
    return x.sum(0)


def exact_sqrt(x: Tensor) -> Tensor:
    """Return correctly rounded square roots; PyTorch's last bit depends on the CPU."""
    return torch.from_numpy(np.sqrt(x.numpy(force=True))).to(x.device)
