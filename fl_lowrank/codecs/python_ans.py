"""A pure-Python rANS coder that is bit-compatible with ``constriction``.

It is used where ``constriction`` is not installed, for example on ARM Linux, for which
that package has no wheels. It matches ``constriction.stream.stack.AnsCoder`` with
``Categorical(perfect=False)``: a 64-bit state, 32-bit words and 24-bit probabilities.

A stream is an array of words: first the words that the encoder has flushed, then its
state, least significant word first and without leading zero words.
"""

from bisect import bisect_right

import numpy as np
from numpy.typing import NDArray

_PRECISION = 24
_NUM_SLOTS = 1 << _PRECISION
#: Symbols are converted to Python integers in chunks, which bounds the memory used.
_CHUNK = 1 << 16


def encode_words(
    symbols: NDArray[np.int32], weights: NDArray[np.float64], initial_state: int
) -> NDArray[np.uint32]:
    """Encode symbols in reverse order, so that they are decoded in the given order.

    Raises
    ------
    ValueError
        If the weights are not a distribution, or a symbol has no weight.
    """
    starts, widths = _quantize(weights)
    if len(symbols) and not 0 <= symbols.min() <= symbols.max() < len(weights):
        msg = (
            f"expected symbols from 0 to {len(weights) - 1}, found {symbols.min()} to "
            f"{symbols.max()}"
        )
        raise ValueError(msg)
    table = [
        (width << (64 - _PRECISION), width, _NUM_SLOTS - width, start)
        for start, width in zip(starts, widths, strict=True)
    ]
    state, words = initial_state, []
    for end in range(len(symbols), 0, -_CHUNK):
        for symbol in reversed(symbols[max(end - _CHUNK, 0) : end].tolist()):
            limit, width, other_slots, start = table[symbol]
            if state >= limit:
                words.append(state & 0xFFFFFFFF)
                state >>= 32
            state += state // width * other_slots + start
    while state:
        words.append(state & 0xFFFFFFFF)
        state >>= 32
    return np.array(words, np.uint32)


def decode_words(
    words: NDArray[np.uint32],
    weights: NDArray[np.float64],
    count: int,
    initial_state: int,
) -> NDArray[np.int32] | None:
    """Decode ``count`` symbols; return None unless they are the complete stream.

    Raises
    ------
    ValueError
        If the weights are not a distribution.
    """
    starts, widths = _quantize(weights)
    boundaries = starts[1:]
    stack: list[int] = words.tolist()
    state = 0
    while stack and state <= 0xFFFFFFFF:
        state = state << 32 | stack.pop()
    symbols = np.empty(count, np.int32)
    for begin in range(0, count, _CHUNK):
        if state < initial_state:  # no words are left, so the state can only fall
            return None
        chunk = []
        for _ in range(min(_CHUNK, count - begin)):
            slot = state & 0xFFFFFF
            symbol = bisect_right(boundaries, slot)
            chunk.append(symbol)
            state = (state >> _PRECISION) * widths[symbol] + slot - starts[symbol]
            if state <= 0xFFFFFFFF and stack:
                state = state << 32 | stack.pop()
        symbols[begin : begin + _CHUNK] = chunk
    return symbols if state == initial_state and not stack else None


def _quantize(weights: NDArray[np.float64]) -> tuple[list[int], list[int]]:
    """Return the first slot and the number of slots of each symbol.

    Each symbol gets one of the ``2**24`` slots, and the rest are divided in proportion
    to the weights.
    """
    size = len(weights)
    if not 2 <= size < _NUM_SLOTS - 1:
        msg = f"expected 2 to {_NUM_SLOTS - 2} weights, found {size}"
        raise ValueError(msg)
    cumulative = np.cumsum(weights)
    total = float(cumulative[-1])
    if not 0.0 < total < np.inf or weights.min() < 0.0:
        msg = "expected finite, non-negative weights with a positive sum"
        raise ValueError(msg)
    scaled = cumulative[:-1] * ((_NUM_SLOTS - size) / total)
    edges = np.r_[0, scaled.astype(np.int64) + np.arange(1, size), _NUM_SLOTS]
    return edges[:-1].tolist(), np.diff(edges).tolist()
