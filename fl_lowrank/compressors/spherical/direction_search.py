"""Search for the first random direction within a given angle of each block.

All blocks share one sequence of directions. A matrix product compares a chunk of
directions with all blocks that are still unmatched.
"""

import math
from typing import NamedTuple

import torch
from torch import Tensor

from ...numerics.spherical_caps import log_cap_probability
from ...rng import Rng
from .random_directions import counters_per_direction, directions_from

#: The search for a block stops after this multiple of the expected number of draws,
#: which happens with probability e^-32.
PATIENCE = 32
#: Blocks with a smaller norm are treated as zero, since their squares underflow.
MIN_NORM = 1e-150
_ROWS = 1 << 14  # blocks processed at a time, to bound memory use
_CELLS = 1 << 20  # inner products computed at a time
_GPU_MULTIPLIER = 32  # multiplier of both on a GPU, where each step synchronizes
_MIN_CHUNK, _MAX_CHUNK = 256, 4096  # directions drawn at a time


class Cover(NamedTuple):
    """The result of the direction search."""

    coded: Tensor  # (c,) int64, indices of the blocks that found a direction
    plain: Tensor  # (p,) int64, blocks that found none; zero blocks are in neither
    norms: Tensor  # (c,) float64, norms of the coded blocks
    cosines: Tensor  # (c,) float64, between blocks and directions
    numbers: Tensor  # (c,) int64, indices of the directions


def mean_draws(block: int, error: float) -> float:
    """Return the expected number of draws until the squared sine is <= ``error``."""
    return math.exp(-log_cap_probability(block, error))


def rows_at_once(device: torch.device) -> int:
    """Return the number of blocks to process at a time on this device."""
    return _ROWS * _batch_multiplier(device)


def _batch_multiplier(device: torch.device) -> int:
    return 1 if device.type == "cpu" else _GPU_MULTIPLIER


def _search(rows: Tensor, rng: Rng, error: float) -> tuple[Tensor, Tensor]:
    """Return the index (-1 if none) and cosine of the first direction near each row.

    ``rows`` are unit vectors, (n, m) float64. Directions are drawn in chunks and
    compared with the rows that are still unmatched.
    """
    found = torch.full((len(rows),), -1, dtype=torch.int64, device=rows.device)
    cosines = torch.zeros(len(rows), dtype=torch.float64, device=rows.device)
    pending = torch.arange(len(rows), device=rows.device)
    cosine, mean = math.sqrt(1.0 - error), mean_draws(rows.shape[1], error)
    most = min(
        math.ceil(PATIENCE * mean), (1 << 32) // counters_per_direction(rows.shape[1])
    )
    chunk = min(max(math.ceil(4.0 * mean), _MIN_CHUNK), _MAX_CHUNK)
    start, cells = 0, _CELLS * _batch_multiplier(rows.device)
    while pending.numel() and start < most:
        count = min(chunk, cells // pending.numel(), most - start)
        directions = directions_from(rng, start, count, rows)
        products = rows[pending] @ directions.T
        # Find the first match of each row, with only one GPU synchronization per chunk.
        near, column = (products >= cosine).view(torch.uint8).max(dim=1)
        found[pending] = torch.where(near > 0, column + start, -1)
        cosines[pending] = products.gather(1, column[:, None])[:, 0]
        pending = pending[near == 0]
        start += count
    return found, cosines


def find_directions(blocks: Tensor, rng: Rng, error: float) -> Cover:
    """Find a direction for each block, with a squared sine of at most ``error``.

    ``blocks`` is (n, m) float64, normalized so that its largest magnitude is 1, unless
    all entries are zero.
    """
    parts = []
    size = rows_at_once(blocks.device)
    for begin in range(0, max(len(blocks), 1), size):
        part = blocks[begin : begin + size]
        norms = part.square().sum(dim=1).sqrt()
        nonzero = (norms > MIN_NORM).nonzero().reshape(-1)
        norms = norms[nonzero]
        rows = part[nonzero] / norms[:, None]
        numbers, cosines = _search(rows, rng, error)
        found, none = (x.nonzero().reshape(-1) for x in (numbers >= 0, numbers < 0))
        where = nonzero + begin
        parts.append(
            (where[found], where[none], norms[found], cosines[found], numbers[found])
        )
    return Cover(*(torch.cat(columns) for columns in zip(*parts, strict=True)))
