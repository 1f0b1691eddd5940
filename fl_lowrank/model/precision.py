"""Tells rounding from training, for clients that hold the model in a narrower dtype.

A client that loads float32 weights into a bfloat16 model returns every weight rounded,
also the frozen ones. With a compressed downlink that rounding error is new in each
round. If it counted as an update, frozen weights would drift on the server.
"""

from collections.abc import Collection
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from ..plan.values import all_entries_satisfy, is_equal
from ..sampling import Arrays, sample_entries

#: The dtypes that clients train in, narrowest first, with their significand bits.
_SIGNIFICAND_BITS = {torch.bfloat16: 8, torch.float16: 11, torch.float32: 24}


def undo_rounding(
    received: Arrays, trained: Arrays, names: Collection[str]
) -> dict[str, NDArray[Any]]:
    """Restore the received values that the client has only rounded to its own dtype.

    Flower's records cannot hold bfloat16, so the client's dtypes are inferred from the
    trained values: a dtype is in use if an array fits into the dtype and needs all its
    significand bits. Integers and other short constants therefore prove nothing, and
    neither does an array that is returned as it was received.

    Parameters
    ----------
    received, trained : Mapping
        The arrays before and after training.
    names : collection of str
        The floating-point arrays to examine, with the same shape and dtype in both.

    Returns
    -------
    dict
        The trained arrays in which values were restored.
    """
    restored = dict[str, NDArray[Any]]()
    for dtype, bits in _SIGNIFICAND_BITS.items():
        fitting = [
            name
            for name in names
            if trained[name].itemsize > dtype.itemsize and _fits(trained[name], dtype)
        ]
        changed = (n for n in fitting if not is_equal(trained[n], received[n]))
        if not any(_needs_bits(trained[name], bits) for name in changed):
            continue
        for name in fitting:
            new, old = restored.get(name, trained[name]), received[name]
            restored[name] = np.where(trained[name] == _round(old, dtype), old, new)
    return restored


def _round(x: NDArray[Any], dtype: torch.dtype) -> NDArray[Any]:
    """Round an array to a dtype as PyTorch does, and convert it back."""
    tensor = torch.from_numpy(x.copy("C"))
    return tensor.to(dtype).to(tensor.dtype).numpy()


def _fits(x: NDArray[Any], dtype: torch.dtype) -> bool:
    """Return whether a dtype holds all values of an array exactly."""
    return all_entries_satisfy(x, lambda part: _round(part, dtype) == part)


def _needs_bits(x: NDArray[Any], bits: int) -> bool:
    """Return whether some sampled value of an array needs so many significand bits."""
    values = sample_entries(x)
    significands, _ = np.frexp(values[np.isfinite(values)])
    return bool((np.ldexp(significands, bits - 1) % 1.0).any())
