"""The symbols and payload format of the EDEN compressors.

Of the d rotated entries, a subset drawn from the seed has M + 1 levels ("fine"), and
the rest have M ("coarse"). Entries with two levels are sent as one sign bit each.
Entries with a single level, which is 0, are not sent.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ...numerics.entries import working_dtype
from ...numerics.lloyd_max import normal_levels
from ...rng import Rng
from ...types import Coding, Kind, Payload
from ..common import build_payload, require_valid

EDEN = Kind(
    12,
    "eden",
    ("setup", "scales", "signs", "coarse", "fine"),
    (Coding.VARINTS, Coding.RAW, Coding.BITS, Coding.SYMBOLS, Coding.SYMBOLS),
)

#: Limits the work that a sender can cause: the time to compute a codebook is cubic in
#: its number of levels.
MAX_BITS = 8


#: Up to this many levels, comparing with every boundary is faster than a binary search.
_FEW_LEVELS = 64


def split_rate(bits: float, d: int) -> tuple[int, int]:
    """Return M, and how many of the d entries have M + 1 levels."""
    levels = math.floor(2.0**bits)
    low, high = math.log2(levels), math.log2(levels + 1)
    fine = math.floor((bits - low) / (high - low) * d)
    return levels, max(fine, 1) if levels == 1 and d > 0 else fine


def indices_by_level_count(
    shared: Rng, levels: int, fine: int, d: int, device: torch.device
) -> dict[int, Tensor | slice]:
    """Map each number of levels above one to the entries that use it."""
    if fine in (0, d):
        return {levels + (fine > 0): slice(None)} if d else {}
    mask = torch.zeros(d, dtype=torch.bool, device=device)
    mask[shared.child("fine").subset(fine, d, device)] = True
    return {levels: ~mask, levels + 1: mask} if levels > 1 else {levels + 1: mask}


def nearest_levels(u: Tensor, levels: int) -> Tensor:
    """Return the indices of the nearest levels; booleans if there are two levels."""
    if levels == 2:
        return u >= 0.0
    table = normal_levels(levels).to(u.dtype)
    bounds = (table[1:] + table[:-1]) / 2.0
    if u.device.type != "cpu" or levels > _FEW_LEVELS:
        return torch.bucketize(u, bounds.to(u.device), out_int32=True)
    values = u.numpy()
    found, above = np.zeros(len(values), np.uint8), np.empty(len(values), np.bool_)
    for bound in bounds.numpy():
        np.greater(values, bound, out=above)
        found += above.view(np.uint8)
    return torch.from_numpy(found)


def level_values(symbols: Tensor, levels: int, dtype: torch.dtype) -> Tensor:
    """Look up the values of levels."""
    table = normal_levels(levels)
    if levels == 2:
        level = float(table[1])
        return symbols.to(dtype).mul_(2.0 * level).sub_(level)
    return table.to(symbols.device, dtype).index_select(0, symbols.to(torch.int32))


def symbol_field_name(count: int, levels: int) -> str:
    """Return the name of the field for the symbols of entries with ``count`` levels."""
    if count == 2:
        return "signs"
    return "coarse" if count == levels else "fine"


def make_payload(
    x: Tensor,
    seed: int,
    levels: int,
    symbols: Mapping[int, Tensor],
    scales: Sequence[float],
) -> Payload:
    """Build a payload from the scales and the symbols, keyed by number of levels."""
    dtype = working_dtype(x.dtype)
    info = torch.finfo(dtype)
    if any(0.0 < s < info.tiny or s > info.max for s in scales):
        dtype = torch.float64  # float32 would lose precision or overflow
    empty = torch.zeros(0, dtype=torch.int64, device=x.device)
    sent = {"signs": empty.to(torch.bool), "coarse": empty, "fine": empty}
    sent |= {
        symbol_field_name(count, levels): found for count, found in symbols.items()
    }
    sent["setup"] = torch.tensor([seed, levels])
    sent["scales"] = torch.tensor(scales, dtype=dtype)
    return build_payload(EDEN, x, **sent)


class Setup(NamedTuple):
    """The header of an EDEN payload; ``fine`` entries have one extra level."""

    seed: int
    levels: int
    fine: int
    scales: list[float]


def read_setup(payload: Payload) -> Setup:
    """Read the header of an EDEN payload, and check it against the other fields.

    Raises
    ------
    WireError
        If the fields contradict each other.
    """
    setup, scales = payload.tensor("setup"), payload.tensor("scales")
    require_valid(
        setup.numel() == 2 and bool((setup >= 0).all()), payload, "no seed and levels"
    )
    seed, levels = setup.tolist()
    require_valid(1 <= levels <= 1 << MAX_BITS, payload, f"{levels} levels")
    counts = {name: payload.count(name) for name in EDEN.fields[2:]}
    fine = counts.pop(symbol_field_name(levels + 1, levels))
    coarse = counts.pop(symbol_field_name(levels, levels)) if levels > 1 else 0
    is_complete = coarse + fine == payload.numel or (levels == 1 and fine > 0)
    fits = is_complete and fine <= payload.numel and not any(counts.values())
    require_valid(fits, payload, f"{coarse} and {fine} symbols of {levels} levels")
    for count, name in ((levels, "coarse"), (levels + 1, "fine")):
        low, high = payload.bounds(name)
        require_valid(
            0 <= low <= high < count, payload, f"symbols beyond {count} levels"
        )
    parts = (coarse > 0) + (fine > 0)
    fits = scales.numel() == parts and scales.is_floating_point()
    require_valid(
        fits and bool((scales >= 0.0).all()), payload, f"expected {parts} scales >= 0"
    )
    return Setup(seed, levels, fine, scales.tolist())
