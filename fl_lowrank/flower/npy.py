"""Reads ``.npy`` data without trusting its header."""

from functools import lru_cache
from io import BytesIO
from math import prod
from typing import Any

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from ..errors import WireError

#: Most bytes of a header that NumPy reads.
_MAX_HEADER = 10_000


def read_array(data: bytes) -> NDArray[Any] | None:
    """Return a view of a numeric array; None for text or an app's own serialization.

    ``numpy.load`` allocates what a header declares before it looks at the data.

    Raises
    ------
    WireError
        If the bytes start like ``.npy`` data, but are damaged.
    """
    if data[: len(npy.MAGIC_PREFIX)] != npy.MAGIC_PREFIX:
        return None
    width = 2 if data[6:7] == b"\1" else 4
    start = 8 + width + int.from_bytes(data[8 : 8 + width], "little")
    shape, is_fortran, dtype = parse_header(bytes(data[: min(start, 2 * _MAX_HEADER)]))
    size = prod(shape) * dtype.itemsize
    if not dtype.hasobject and (min(shape, default=0) < 0 or size > len(data) - start):
        msg = (
            f"expected {size} bytes for an array of shape {shape!s:.100}, found "
            f"{len(data) - start}; the tensor is damaged"
        )
        raise WireError(msg)
    if dtype.kind not in "biufc":
        return None
    try:
        flat = np.frombuffer(data, dtype, prod(shape), start)
        return flat.reshape(shape, order="F" if is_fortran else "C")
    except (OverflowError, ValueError) as error:
        raise WireError(f"a tensor has an invalid shape: {error!s:.200}") from error


@lru_cache(maxsize=4096)  # every message of a run repeats the same headers
def parse_header(head: bytes) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    """Return the shape, the Fortran flag and the dtype; `WireError` if damaged."""
    file = BytesIO(head)
    try:
        version = npy.read_magic(file)
        if version not in ((1, 0), (2, 0), (3, 0)):
            raise ValueError(f"unknown version {version}")
        if version == (1, 0):
            return npy.read_array_header_1_0(file)
        return npy.read_array_header_2_0(file)
    except Exception as error:  # Python's parser raises even MemoryError
        msg = f"a tensor has a damaged .npy header: {error!r:.200}"
        raise WireError(msg) from error
