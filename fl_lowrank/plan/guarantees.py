"""Finds a compressed array's entries that docs/reference/guarantees.md protects.

The positions of zeros cost at most a bit per entry, and almost nothing while they do
not change.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

#: So many positive entries in a row of a vector, or in a whole row or column, may be
#: variances. Among random weights, about 5% and 3% of the entries look like that.
_MIN_RUN = 6
_MIN_LINE = 5
#: The largest relative errors of such entries on the downlink, and by the step-ahead.
_MAX_DOWNLINK_ERROR = 0.25
MAX_STEP_AHEAD = 0.1
#: The server's entry may thus be smaller than a client's by this fraction.
_SLACK = 1.0 - 1.0 / (1.0 + _MAX_DOWNLINK_ERROR) / (1.0 + MAX_STEP_AHEAD)
#: At least this fraction of such an entry reaches the server.
_MIN_FRACTION = 0.2
_MAX_VARIANCE = 1e18  # the server rejects larger values
#: Inactive ReLUs leave up to 8% of the entries in trained rows and columns unchanged.
#: Listing these would add about a tenth to the message.
_MIN_SCATTERED = 0.1


def find_untouched(
    before: NDArray[Any], after: NDArray[Any], *, is_rounded: bool
) -> NDArray[np.bool_]:
    """Return the unchanged rows and columns, and other such entries if they are many.

    In an array that ``is_rounded`` to 16 bits, most small changes are lost anyway.
    """
    same = np.asarray(before == after)
    if same.ndim < 2 or not (count := np.count_nonzero(same)):
        return same
    if count < min(len(same), same[0].size, _MIN_SCATTERED * same.size):
        return np.zeros_like(same)  # a large array has a few equal entries by chance
    lines = select_lines(same)
    are_many = np.count_nonzero(same & ~lines) >= _MIN_SCATTERED * (~lines).sum()
    return same if are_many and not is_rounded else lines


def select_lines(mask: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Return the complete rows and columns of a mask; of a vector, all entries."""
    if mask.ndim < 2 or not mask.any():
        return mask
    matrix = mask.reshape(len(mask), -1)
    return np.asarray(matrix.all(1, keepdims=True) | matrix.all(0)).reshape(mask.shape)


def find_positive_runs(x: NDArray[Any]) -> NDArray[np.bool_] | None:
    """Return which entries may be variances that are packed with other values.

    In a vector, they are part of a run of positive entries, or all entries are
    positive. In a matrix, they fill a row or a column. Returns None if there are none.
    """
    shape = [length for length in x.shape if length != 1]
    if not x.size:
        return None
    if len(shape) < 2:
        found = _find_runs(x.reshape(-1) > 0.0, min(_MIN_RUN, x.size))
    else:
        matrix = x.reshape(shape[0], -1)
        rows, columns = (_find_positive_rows(m) for m in (matrix, matrix.T))
        if not (rows.any() or columns.any()):
            return None
        found = rows[:, None] | columns
    return found.reshape(x.shape) if found.any() else None


def _find_runs(flags: NDArray[np.bool_], length: int) -> NDArray[np.bool_]:
    """Return which flags are part of at least ``length`` set flags in a row."""
    count = len(flags) - length + 1
    starts = flags[:count].copy()
    found = np.zeros_like(flags)
    for offset in range(1, length):
        starts &= flags[offset : offset + count]
    for offset in range(length):
        found[offset : offset + count] |= starts
    return found


def _find_positive_rows(matrix: NDArray[Any]) -> NDArray[np.bool_]:
    """Return which rows are positive and long enough; their starts rule out most."""
    if matrix.shape[1] < _MIN_LINE:
        return np.zeros(len(matrix), np.bool_)
    rows = np.asarray((matrix[:, : 4 * _MIN_RUN] > 0.0).all(1))
    rows[rows] = (matrix[rows] > 0.0).all(1)
    return rows


def find_distorted(values: NDArray[Any], decoded: NDArray[Any]) -> NDArray[np.int64]:
    """Return the flat indices of variances that the downlink decodes too far off."""
    places = _list_variances(values, values)
    wanted, found = _take(places, values, decoded)
    return places.compress(abs(found - wanted) > _MAX_DOWNLINK_ERROR * wanted)


def find_flipped(values: NDArray[Any], changed: NDArray[Any]) -> NDArray[np.int64]:
    """Return the flat indices of positive entries between zeros that became negative.

    A client could not tell then that these entries may all become variances.
    """
    if not (values == 0.0).any():
        return np.empty(0, np.int64)
    runs = find_positive_runs(np.asarray(values >= 0.0))
    if runs is None:
        return np.empty(0, np.int64)
    return np.flatnonzero(runs & (values > 0.0) & (changed < 0.0))


def find_endangered(
    values: NDArray[Any], decoded: NDArray[Any], received: NDArray[Any]
) -> NDArray[np.int64]:
    """Return the flat indices of a reply's variances that could come near zero.

    The server adds the update to its own array, of which ``received`` is only an
    approximation. Its error is bounded for zeros, and for earlier variances.
    """
    places = _list_variances((values > 0.0) & (received >= 0.0), values)
    if not len(places):
        return places
    wanted, found, old = _take(places, values, decoded, received)
    is_unknown = (old > 0.0) & (old != wanted)
    if (earlier := find_positive_runs(received)) is not None:
        is_unknown &= ~earlier.reshape(-1)[places]
    return places.compress(is_unknown | (found - _SLACK * old < _MIN_FRACTION * wanted))


def find_endangered_in_delta(
    delta: NDArray[Any], decoded: NDArray[Any], received: NDArray[Any]
) -> NDArray[np.int64]:
    """Do the same for a delta, which the server may add or subtract.

    It may also hold new values after all: variances that shrink fast look like a delta.
    """
    found = _list_variances((delta > 0.0) & (received >= 0.0), delta)
    wanted, arriving = _take(found, delta, decoded)
    found = found[arriving < _MIN_FRACTION * wanted]
    if find_positive_runs(received >= 0.0) is not None:
        for combine in (np.add, np.subtract):
            new, near = (np.asarray(combine(received, x)) for x in (delta, decoded))
            found = np.union1d(found, find_endangered(new, near, received))
    return found


def _list_variances(signs: NDArray[Any], values: NDArray[Any]) -> NDArray[np.int64]:
    runs = find_positive_runs(np.asarray(signs))
    places = np.empty(0, np.int64) if runs is None else np.flatnonzero(runs)
    return places[_take(places, values)[0] < _MAX_VARIANCE]


def _take(places: NDArray[np.int64], *arrays: NDArray[Any]) -> list[NDArray[Any]]:
    return [x.flat[places].astype(np.float64) for x in arrays]
