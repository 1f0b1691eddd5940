"""Recognizes a returned array that is only another copy of the received one.

An app may load a frozen backbone once, and ignore the more precise copies that follow,
or load it from its own file. If the difference counted as an update, it would move the
server's array.
"""

import json
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fl_lowrank.downlink.precision import START_NMSE
from fl_lowrank.downlink.reference_model import fingerprint_original
from fl_lowrank.flower.conversions import view_as_tensor
from fl_lowrank.plan.small_arrays import is_small
from fl_lowrank.plan.values import compute_squared_norm, is_equal
from fl_lowrank.sampling import Arrays, sample_entries
from fl_lowrank.wire.framing import crc32

#: Two copies, each with the error of a first message, are at most this far apart.
_MAX_NMSE = 4 * START_NMSE


class Copies(NamedTuple):
    """What a client knows of the other copies of its model's arrays.

    Attributes
    ----------
    first : bytes
        The result of `record_first_copies`.
    originals : frozenset of int
        See `Broadcast`.
    """

    first: bytes = b""
    originals: frozenset[int] = frozenset()


def record_first_copies(known: bytes, arrays: Arrays) -> bytes:
    """Add to the packed checksums those of the arrays that have none yet."""
    checksums = json.loads(known or b"{}")
    for name, x in arrays.items():
        key = f"{name} {x.shape}"
        # The first copy of a small array is exact, so no better one follows.
        if not is_small(x.shape) and key not in checksums:
            checksums[key] = _compute_checksum(sample_entries(x)), _compute_checksum(x)
    return json.dumps(checksums).encode()


def replace_copies(
    known: Copies, received: Arrays, returned: Arrays, names: Iterable[str]
) -> Arrays:
    """Return the received arrays for which the app has returned another copy.

    A sample rules out most trained arrays; only the checksum of all entries shows a
    sparse change. A first copy that the server's array has left behind is an update.
    """
    checksums = json.loads(known.first or b"{}")

    def is_original(name: str) -> bool:
        return bool(known.originals) and any(
            fingerprint_original(name, view_as_tensor(x)) in known.originals
            for x in _iter_precisions(returned[name])
        )

    def is_first_copy(name: str) -> bool:
        x = returned[name]
        first = checksums.get(f"{name} {x.shape}")
        return (
            first is not None
            and _compute_checksum(sample_entries(x)) == first[0]
            and not is_equal(x, received[name])
            and (_compute_checksum(x) == first[1] or _is_half_copy(x, first[1]))
            and _is_near(x, received[name])
        )

    return {
        name: received[name]
        for name in names
        if is_first_copy(name) or is_original(name)
    }


def _iter_precisions(x: NDArray[Any]) -> Iterator[NDArray[Any]]:
    """Yield an array, also in each narrower dtype that holds it exactly.

    A server optimizer may have widened the model since its fingerprint was taken.
    """
    yield x
    for dtype in map(np.dtype, ("float32", "float16")):
        if x.dtype.kind == "f" and dtype.itemsize < x.itemsize:
            if not (_fits(sample_entries(x), dtype) and _fits(x, dtype)):
                return
            yield x.astype(dtype)


def _fits(x: NDArray[Any], dtype: np.dtype[Any]) -> bool:
    with np.errstate(over="ignore"):
        return is_equal(x.astype(dtype), x)


def _compute_checksum(x: NDArray[Any]) -> int:
    return crc32(np.ascontiguousarray(x).data)


def _is_half_copy(x: NDArray[Any], checksum: int) -> bool:
    """Return whether an array has the values of a first copy in float16."""
    with np.errstate(over="ignore"):
        half = x.astype(np.float16)
    return _compute_checksum(half) == checksum and is_equal(half, x)


def _is_near(x: NDArray[Any], received: NDArray[Any]) -> bool:
    with np.errstate(invalid="ignore", over="ignore"):
        distance = compute_squared_norm([x - received])
    return distance < _MAX_NMSE * compute_squared_norm([received])
