"""Finds pruned arrays, which are exact for servers before 0.8: these read no masks."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

#: An array counts as pruned if more than this fraction of its entries has become 0.
_PRUNED = 0.05


def has_many_zeros(x: NDArray[Any]) -> bool:
    """Return whether an array has as many exact zeros as pruning leaves."""
    return bool(np.count_nonzero(x == 0.0) > _PRUNED * x.size)


def is_newly_pruned(old: NDArray[Any], new: NDArray[Any]) -> bool:
    """Return whether training has set many entries to exactly zero."""
    # Training rarely produces exact zeros, so the second count is seldom needed.
    return has_many_zeros(new) and bool(
        np.count_nonzero((new == 0.0) & (old != 0.0)) > _PRUNED * new.size
    )
