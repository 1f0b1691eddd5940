"""Entropy coding of the gaps of a uniformly random index set, without a table.

If k of d indices are drawn, the gaps are geometrically distributed with success
probability ``k / d``, which both the encoder and the decoder know. Each gap is split
into a cell of ``2**shift`` values, coded with asymmetric numeral systems (ANS), and an
offset within the cell, stored in ``shift`` plain bits. The cells are so narrow relative
to the mean gap that this costs less than 0.01%. All cells from the last one on share an
escape symbol, and the excess is coded in a separate stream.
"""

from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..errors import WireError
from .ans import ans_decode, ans_encode
from .numbers import pack_uints, read_varint, unpack_uints, write_varint
from .symbols import decode_symbols, plan_stream

_CELLS_PER_MEAN_BITS = 6  # the mean gap spans 32 to 63 cells, if it is that long
_MEANS_COVERED = 16  # a random gap exceeds 16 means with probability exp(-16)


class _Cells(NamedTuple):
    shift: int
    weights: NDArray[np.float64]  # one per cell; the last is for the escape symbol


def write_random_gaps(gaps: NDArray[np.int64], universe: int) -> bytes:
    """Encode the gaps of an index set that is neither empty nor full.

    Parameters
    ----------
    gaps : ndarray of int64
        Number of positions skipped before each index; non-negative.
    universe : int
        Number of possible indices.

    Returns
    -------
    bytes
        About ``log2(binomial(universe, count)) / 8`` bytes for a random set.
    """
    shift, weights = _geometric_cells(len(gaps), universe)
    last = len(weights) - 1
    cells = gaps >> shift
    beyond = cells[cells >= last] - last
    coded = ans_encode(np.minimum(cells, last).astype(np.int32), weights)
    places = (gaps & ((1 << shift) - 1)).view(np.uint64)
    low_bits = pack_uints(places, shift)
    tail = plan_stream(beyond).write()
    return low_bits + write_varint(len(coded)) + coded + tail


def read_random_gaps(data: bytes, count: int, universe: int) -> NDArray[np.int64]:
    """Decode and validate the output of :func:`write_random_gaps`.

    Parameters
    ----------
    data : bytes
        The complete output of :func:`write_random_gaps`.
    count : int
        Number of gaps, in ``[1, universe)``.
    universe : int
        Number of possible indices.

    Returns
    -------
    ndarray of int64
        Non-negative gaps, each below ``universe``.

    Raises
    ------
    WireError
        If the bytes are not a valid encoding of such gaps.
    """
    shift, weights = _geometric_cells(count, universe)
    last = len(weights) - 1
    pos = -(-shift * count // 8)
    # Slicing never fails; the readers below detect truncated input.
    places = unpack_uints(data[:pos], shift, count)
    size, pos = read_varint(data, pos)
    if size > len(data) - pos:
        raise WireError(
            f"read_random_gaps: expected {size} coded bytes, found {len(data) - pos}; "
            "the data are truncated or corrupted"
        )
    cells = ans_decode(data[pos : pos + size], weights, count).astype(np.int64)
    is_beyond = cells == last
    num_beyond = int(np.count_nonzero(is_beyond))
    beyond = decode_symbols(data[pos + size :], num_beyond).numpy()
    if num_beyond and not 0 <= beyond.min() <= beyond.max() < universe:
        raise WireError(
            f"read_random_gaps: expected gaps below {universe}, found cells from "
            f"{beyond.min()} to {beyond.max()} beyond the last; the data are corrupted"
        )
    cells[is_beyond] += beyond
    if int(cells.max()) > (universe - 1) >> shift:
        raise WireError(
            f"read_random_gaps: expected gaps below {universe}, found one in cell "
            f"{cells.max()} of {1 << shift} values; the data are corrupted"
        )
    return (cells << shift) | places.view(np.int64)


@lru_cache(maxsize=64)
def _geometric_cells(count: int, universe: int) -> _Cells:
    """Discretize the geometric distribution into cells, for encoder and decoder.

    The weights are integers computed by basic float64 operations in a fixed order, so
    they are identical on every machine. The result is cached, since the replies of a
    round contain tensors of the same few sizes.
    """
    mean = universe // count
    shift = max(0, mean.bit_length() - _CELLS_PER_MEAN_BITS)
    chosen = count / universe  # probability of a hit in 1, then in 2, 4, ... positions
    for _ in range(shift):
        chosen *= 2.0 - chosen
    cells_in_use = ((universe - 1) >> shift) + 1
    num_cells = min(_MEANS_COVERED * ((mean >> shift) + 1), cells_in_use)
    factors = np.full(num_cells + 1, 1.0 - chosen)
    factors[0] = 1.0
    masses = np.multiply.accumulate(factors)
    masses[-1] /= chosen
    weights = np.floor(masses * 2.0**32) + 1.0
    weights.flags.writeable = False
    return _Cells(shift, weights)
