"""Wraps arrays that hold no numbers, such as text, as arrays of bytes.

The wrapped array describes itself, so it passes through codecs, references and stored
state like any other integer array, and is unwrapped where an Array is built.
"""

import json
from typing import Any

import numpy as np
from flwr.app import Array
from numpy.typing import NDArray

from ..plan.values import OPAQUE_MAGIC, is_opaque

_MAX_HEADER = 4096


def wrap_opaque(array: Array) -> NDArray[np.uint8]:
    """Return an Array's dtype, shape, serialization type and data as bytes."""
    header = json.dumps([array.dtype, [*map(int, array.shape)], array.stype]).encode()
    return np.frombuffer(b"".join((OPAQUE_MAGIC, header, b"\n", array.data)), np.uint8)


def unwrap_opaque(x: NDArray[Any]) -> Array | None:
    """Invert `wrap_opaque`; return None for any other array."""
    if not is_opaque(x):
        return None
    body = x[len(OPAQUE_MAGIC) :]
    header, _, _ = body[:_MAX_HEADER].tobytes().partition(b"\n")
    try:
        dtype, shape, stype = json.loads(header)
        return Array(dtype, tuple(shape), stype, body[len(header) + 1 :].tobytes())
    except RecursionError, TypeError, ValueError:
        return None
