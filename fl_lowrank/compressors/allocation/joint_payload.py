"""The payload format of `Waterfill`: low-rank matrices plus sparse entries.

The payload represents one vector, the concatenation of several tensors. Some of its
segments are matrices, each sent as r factor rows for its longer side and r for its
shorter side. The rows for the longer sides come first; the decoder normalizes each of
them, so they need no scale. All other values are sent as sparse entries, whose indices
skip the matrices. Each segment may have a separate unit, a power of sqrt(2).
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from ...numerics.entries import (
    allocate,
    largest_magnitude,
    powers_of_two,
    working_dtype,
)
from ...numerics.partial_sums import Addend, Dense, Factors, LowRankPlusSparse, Sparse
from ...numerics.products import exact_product, exact_sqrt, ordered_sum
from ...types import Coding, Kind, Payload
from ..common import (
    cast_and_clip,
    cast_and_reshape,
    invalid_payload_error,
    require_valid,
)
from ..quantization.sparse_dithering import LEVELS

JOINT = Kind(
    24,
    "joint",
    ("matrices", "units", "factors", "indices", "scale", "levels"),
    (
        Coding.VARINTS,
        Coding.VARINTS,
        Coding.NESTED,
        Coding.INDICES,
        Coding.RAW,
        Coding.SYMBOLS,
    ),
    hasty=True,
)
#: Largest exponent of a unit, in powers of sqrt(2); such units are finite in float64.
MAX_UNIT_EXPONENT = 2000
_MATRIX_HEADER_LENGTH = 4  # per matrix: gap since the previous one, rows, columns, rank


def decode(payload: Payload) -> Tensor:
    """Reconstruct the vector."""
    matrices, entries, _ = _read_parts(payload)
    work = working_dtype(payload.dtype)
    flat = allocate([payload.numel], work, entries.values.device).zero_()
    Sparse.add_many([(entries, 1.0)], flat)
    for begin, factors in matrices:
        shape = len(factors.left), len(factors.right)
        matrix = flat[begin : begin + shape[0] * shape[1]].view(shape)
        exact_product(factors.left, factors.right.T, work, out=matrix)
    return cast_and_reshape(payload, flat)


def is_empty(payload: Payload) -> bool:
    """Return whether a `Waterfill` payload has no matrices and no entries."""
    return payload.kind == JOINT and not any(
        payload.tensor(name).numel() for name in ("matrices", "indices")
    )


def addend(payload: Payload) -> Addend:
    """Convert the payload to a low-rank plus sparse term for a dense sum.

    Raises
    ------
    WireError
        If the fields of the payload contradict each other.
    """
    matrices, entries, most = _read_parts(payload)
    if most > torch.finfo(payload.dtype).max:  # decode densely to clip overflows
        return Dense(decode(payload))
    return LowRankPlusSparse(tuple(matrices), entries)


def _read_parts(payload: Payload) -> tuple[list[tuple[int, Factors]], Sparse, float]:
    """Return the matrices, the entries, and a bound on the matrices' magnitudes."""
    units = _read_units(payload)
    factors = payload.fields["factors"].value
    if not isinstance(factors, Payload) or factors.kind != LEVELS:
        raise invalid_payload_error(payload, "the factors are not quantized levels")
    scales = [*factors.tensor("scale").tolist(), *payload.tensor("scale").tolist()]
    require_valid(len(scales) == 2, payload, f"{len(scales)} scales")
    levels = factors.tensor("levels").to(torch.float64)
    matrices, most = _read_matrices(payload, levels, scales[0], units)
    indices = payload.tensor("indices").cpu()
    count = payload.count("levels")
    require_valid(indices.numel() == count, payload, f"{count} levels of entries")
    work = working_dtype(payload.dtype)
    values = payload.mapped("levels", lambda k: k.to(work).mul_(scales[1]))
    if matrices and count:
        sizes = torch.tensor([len(f.left) * len(f.right) for _, f in matrices])
        ends = sizes.cumsum(0)
        # The offsets of the matrices in the sparse index space, which skips matrices.
        begins = torch.tensor([begin for begin, _ in matrices]) - ends + sizes
        ends = torch.cat([torch.zeros_like(ends[:1]), ends])
        indices = indices + ends[torch.searchsorted(begins, indices, right=True)]
    require_valid(
        not count or int(indices[-1]) < payload.numel,
        payload,
        "entry indices out of range",
    )
    if units is not None:
        values *= units.at(indices).to(values)
    entries = Sparse(cast_and_clip(payload, values), indices.to(values.device))
    return matrices, entries, most


def _read_matrices(
    payload: Payload, levels: Tensor, scale: float, units: _Units | None
) -> tuple[list[tuple[int, Factors]], float]:
    """Return the offset and factors of each matrix, and a bound on their entries."""
    numbers = payload.tensor("matrices")
    require_valid(
        numbers.numel() % _MATRIX_HEADER_LENGTH == 0,
        payload,
        f"{numbers.numel()} header values",
    )
    sides = list[tuple[int, int, int]]()
    begins = list[int]()
    end = 0
    for gap, m, n, rank in numbers.reshape(-1, _MATRIX_HEADER_LENGTH).tolist():
        begins.append(end + gap)
        end += gap + m * n
        fits = min(gap, m - 1, n - 1, rank - 1) >= 0 and rank * (m + n) < m * n
        require_valid(
            fits and end <= payload.numel, payload, f"rank {rank} of {m} x {n}"
        )
        sides.append((m, n, rank))
    sizes = [rank * max(m, n) for m, n, rank in sides]
    sizes += [rank * min(m, n) for m, n, rank in sides]
    require_valid(
        sum(sizes) == levels.numel(), payload, f"{levels.numel()} levels of factors"
    )
    if not sides:
        return [], 0.0
    own = [scale] * len(sides)
    if units is not None:
        own = (scale * units.at(torch.tensor(begins))).tolist()
    parts = torch.split(levels, sizes)
    found = list[tuple[int, Factors]]()
    for i, (m, n, rank) in enumerate(sides):
        long, short = parts[i].view(rank, -1), parts[i + len(sides)].view(rank, -1)
        # The rows hold integers, so a nonzero row has a norm of at least 1.
        short = short * (own[i] / _compute_norms(long).clamp_min_(1.0))
        left, right = (long, short) if m > n else (short, long)
        found.append((begins[i], Factors(left.T, right.T)))
    most_rank = max(rank for *_, rank in sides)
    return found, most_rank * max(own) * float(largest_magnitude(levels))


def _compute_norms(levels: Tensor) -> Tensor:
    """Return a column with the norms of rows of integers, the same on every machine."""
    sums = levels.square().sum(dim=1)
    if float(sums.max()) >= 2.0**53:  # smaller sums are exact in any order
        sums = ordered_sum(levels.square().T)
    return exact_sqrt(sums)[:, None]


@dataclass(frozen=True)
class _Units:
    """The end offset and the unit of each segment of the vector."""

    ends: Tensor
    values: Tensor

    def at(self, places: Tensor) -> Tensor:
        """Return the float64 unit of each of the given flat indices."""
        return self.values[torch.searchsorted(self.ends, places, right=True)]


def _read_units(payload: Payload) -> _Units | None:
    """Read the units of the segments; None if all units are 1."""
    numbers = payload.tensor("units")
    if not numbers.numel():
        return None
    require_valid(
        numbers.numel() % 2 == 0, payload, f"{numbers.numel()} values for units"
    )
    sizes, units = numbers.view(-1, 2).T
    whole = int(sizes.min()) >= 0 and sum(sizes.tolist()) == payload.numel
    require_valid(
        whole and int(units.abs().max()) <= MAX_UNIT_EXPONENT,
        payload,
        "invalid segment units",
    )
    return _Units(sizes.cumsum(0), powers_of_two(units, 2))
