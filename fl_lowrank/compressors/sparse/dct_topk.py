"""Top-k sparsification of each chunk of a tensor, after a discrete cosine transform.

References
----------
B. Peng, L. Chen, B. Su, J. Quesnelle, D. P. Kingma, Q. Liu, "DeMo: Decoupled Momentum
Optimization", arXiv 2411.19870. `DctTopK` is the compressor of that method, without its
optimizer (local momentum, and steps by the sign of the aggregate).

Differences: a dimension need not be a multiple of the chunk size, since the chunks at
the edges may be smaller. Positions are entropy coded, and zeros are not sent.
"""

import itertools
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import largest_magnitude, normalised, true_indices
from ...numerics.products import exact_product, product
from ...rng import Rng
from ...types import (
    Coding,
    Contractive,
    Exact,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
    check_input,
)
from ..combinators.rotated import ROUNDING_ERROR
from ..common import (
    build_payload,
    cast_and_reshape,
    cast_if_finite,
    check_peak_overflow,
    require_valid,
)
from .topk import Keep

#: The side of a chunk; the positions of the coefficients in a matrix that holds each
#: chunk's coefficients in place of the chunk; their values.
DCT = replace(
    Kind.named("dct", chunk=Coding.VARINTS, indices=Coding.INDICES, values=Coding.RAW),
    inner=("values",),
)

#: Limit on the side of a chunk, to which the time per entry is proportional.
MAX_CHUNK = 256
_TILE_ENTRIES = 1 << 17  # transformed at a time, so that scratch memory stays small


@dataclass(frozen=True)
class DctTopK(Keep):
    """Blockwise top-k after a DCT: keep the largest coefficients of each chunk (DeMo).

    The tensor is viewed as a matrix whose rows are its first dimension; a vector is one
    row. The matrix is split into chunks of up to ``chunk`` x ``chunk`` entries, and
    each chunk is transformed by the orthonormal two-dimensional DCT-II. This gains over
    `TopK` only if neighboring entries are correlated.

    Guarantee: ``Contractive(k / m)`` for chunks of m entries, attained when all
    coefficients have equal magnitude. Wire cost: that of `TopK` for the same number of
    values; ``dct_topk(...) >> natural()`` quantizes them. Time: ``2 chunk``
    multiplications per entry, to encode and to decode.

    Parameters
    ----------
    fraction : float, optional
        Fraction of each chunk's coefficients to keep, in (0, 1]; rounded up.
    k : int, optional
        Number of coefficients to keep per chunk, instead of ``fraction``. Small chunks,
        such as those of a vector, then keep a larger fraction.
    chunk : int
        Maximum number of rows and of columns of a chunk, 2 to 256.

    Raises
    ------
    InputError
        If a coefficient would overflow float32 or float64. This happens only within a
        factor of ``chunk`` of the dtype's largest value.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([[3.0, 1.0], [3.5, 0.5]])
    >>> received(DctTopK(k=2), x)
    tensor([[3.2500, 0.7500],
            [3.2500, 0.7500]])
    """

    name: ClassVar[str] = "dct_topk"
    kind: ClassVar[Kind] = DCT
    example_specs: ClassVar[tuple[str, ...]] = (
        "dct_topk(fraction=0.01)",
        "dct_topk(k=32)",
        "dct_topk(k=32) >> natural()",
    )
    norm_nonincreasing: ClassVar[bool] = True
    orthogonal: ClassVar[bool] = True

    chunk: int = 64

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 2 <= self.chunk <= MAX_CHUNK:
            msg = (
                f"{self.name}: expected a chunk of 2 to {MAX_CHUNK} rows and columns, "
                f"found {self.chunk}; try chunk=64"
            )
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound of `TopK` for the worst chunk; the DCT preserves norms."""
        sizes = [size for _, size in _count_chunks(shape, self.chunk)]
        if not sizes:
            return Exact()
        kept = min(self.count(size) / size for size in sizes)
        return Contractive(min(kept, 1.0 - ROUNDING_ERROR))

    def inner_shapes(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the shape of the vector of kept coefficients."""
        chunks = _count_chunks(shape, self.chunk)
        return ((sum(number * self.count(size) for number, size in chunks),),)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Transform each chunk, and select its coefficients of largest magnitude."""
        del rng
        shape = tuple(x.shape)
        matrix, peak = normalised(
            check_input(self.name, x).reshape(_matrix_shape(shape))
        )
        kept = matrix.new_zeros(matrix.shape)
        for tile in _split_into_tiles(matrix, self.chunk):
            chunks = _transform(tile.view(matrix), lambda a, b: product(a, b.T.to(a)))
            rows = chunks.flatten(2)
            top = rows.abs().topk(self.count(rows.shape[2]), sorted=False).indices
            rows = torch.zeros_like(rows).scatter_(2, top, rows.gather(2, top))
            tile.view(kept).copy_(rows.view(chunks.shape))
        indices = true_indices(kept.view(-1) != 0.0)
        values = kept.view(-1)[indices]
        largest = float(largest_magnitude(values))
        check_peak_overflow(self.name, peak, values.dtype, largest)
        chunk = torch.tensor([self.chunk])
        values = cast_if_finite(values * peak, x.dtype)
        return build_payload(DCT, x, chunk=chunk, indices=indices, values=values), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Scatter the coefficients, and apply the inverse DCT to each chunk."""
        chunk, indices, values = map(payload.tensor, DCT.fields)
        is_valid = chunk.numel() == 1 and 2 <= int(chunk) <= MAX_CHUNK
        require_valid(is_valid, payload, f"no chunk size of 2 to {MAX_CHUNK}")
        require_valid(
            values.is_floating_point() and values.numel() == indices.numel(),
            payload,
            f"{indices.numel()} indices for {values.numel()} values of {values.dtype}",
        )
        values, peak = normalised(values)
        matrix = values.new_zeros(_matrix_shape(payload.shape))
        matrix.view(-1)[indices.to(values.device)] = values

        def multiply(a: Tensor, basis: Tensor) -> Tensor:
            return exact_product(a, basis.to(a.device), a.dtype)

        for tile in _split_into_tiles(matrix, int(chunk)):
            tile.view(matrix).copy_(_transform(tile.view(matrix), multiply))
        return cast_and_reshape(payload, matrix.mul_(peak))


class _Tile(NamedTuple):
    """A rectangle of a matrix that consists of chunks of ``height`` x ``width``."""

    rows: slice
    columns: slice
    height: int
    width: int

    def view(self, matrix: Tensor) -> Tensor:
        """Return the chunks as a view of shape (down, across, height, width)."""
        part = torch.unflatten(matrix[self.rows, self.columns], 1, (-1, self.width))
        return torch.unflatten(part, 0, (-1, self.height)).transpose(1, 2)


def _matrix_shape(shape: Shape) -> tuple[int, int]:
    """Return the shape of the matrix view of a tensor."""
    if len(shape) < 2:
        return 1, math.prod(shape)
    return shape[0], math.prod(shape[1:])


def _split_axis(length: int, chunk: int) -> list[tuple[int, int, int]]:
    """Return start, stop and chunk side of the full chunks, and of the remainder."""
    end = length // chunk * chunk
    spans = [(0, end, chunk), (end, length, length - end)]
    return [(start, stop, side) for start, stop, side in spans if stop > start]


def _count_chunks(shape: Shape, chunk: int) -> list[tuple[int, int]]:
    """Return the number of chunks of each shape, and the entries of one such chunk."""
    axes = [_split_axis(length, chunk) for length in _matrix_shape(shape)]
    return [
        ((bottom - top) // height * ((right - left) // width), height * width)
        for (top, bottom, height), (left, right, width) in itertools.product(*axes)
    ]


def _split_into_tiles(matrix: Tensor, chunk: int) -> Iterator[_Tile]:
    """Cover a matrix with tiles of at most `_TILE_ENTRIES` entries."""
    axes = [_split_axis(length, chunk) for length in matrix.shape]
    for (top, bottom, height), (left, right, width) in itertools.product(*axes):
        across = min(_TILE_ENTRIES // (height * width) * width, right - left)
        down = _TILE_ENTRIES // (height * across) * height
        for i, j in itertools.product(
            range(top, bottom, down), range(left, right, across)
        ):
            rows = slice(i, min(i + down, bottom))
            yield _Tile(rows, slice(j, min(j + across, right)), height, width)


def _transform(chunks: Tensor, multiply: Callable[[Tensor, Tensor], Tensor]) -> Tensor:
    """Apply ``multiply(vectors, basis)`` along each of the last two dimensions."""
    for _ in range(2):
        if (side := chunks.shape[-1]) > 1:
            vectors = chunks.reshape(-1, side)
            chunks = multiply(vectors, _build_basis(side)).view(chunks.shape)
        chunks = chunks.transpose(-1, -2)
    return chunks


@lru_cache(maxsize=32)
def _build_basis(n: int) -> Tensor:
    """Return the orthonormal DCT-II matrix in float64, with one frequency per row."""
    cosines = [math.sqrt(2.0 / n) * _compute_cosine(i, n) for i in range(4 * n)]
    steps = torch.arange(n, device="cpu")
    table = torch.tensor(cosines, dtype=torch.float64, device="cpu")
    basis = table[steps[:, None] * (2 * steps + 1) % (4 * n)]
    basis[0] = math.sqrt(1.0 / n)
    return basis


def _compute_cosine(i: int, n: int) -> float:
    """Return ``cos(pi i / 2n)`` for ``0 <= i < 4n``, by its Taylor series.

    Both ends of a downlink must decode the same bits, and the last bit of ``math.cos``
    depends on the platform.
    """
    i = min(i, 4 * n - i)
    if i >= n:
        return -_compute_cosine(2 * n - i, n) if i > n else 0.0
    angle, total = math.pi * i / (2 * n), 1.0
    for term in range(24, 0, -2):
        total = 1.0 - total * angle * angle / (term * (term - 1))
    return total
