"""Fast Huffman coding of bytes; the only module that uses zstandard.

Only the literal coding of the Zstandard format (RFC 8878) is needed. Match finding is
reduced to a hash table of 64 entries and a minimum match of seven bytes, because random
data has almost no matches, and each would cost more than it saves.
"""

import numpy as np
import zstandard
from numpy.typing import NDArray

from ..errors import WireError

_PARAMETERS = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST, min_match=7, hash_log=6, window_log=17
)


def huffman_encode(values: NDArray[np.uint8]) -> bytes:
    """Huffman-code bytes, each in about ``-log2(frequency)`` bits.

    Parameters
    ----------
    values : ndarray of uint8
        One-dimensional, contiguous, not empty.

    Returns
    -------
    bytes
        One Zstandard frame, which records the number of values.
    """
    coder = zstandard.ZstdCompressor(compression_params=_PARAMETERS)
    return coder.compress(values.data)


def huffman_decode(data: bytes, count: int) -> NDArray[np.uint8]:
    """Invert :func:`huffman_encode`.

    Parameters
    ----------
    data : bytes
        One complete frame.
    count : int
        Number of values in the frame, at least one.

    Returns
    -------
    ndarray of uint8
        The decoded values, read-only.

    Raises
    ------
    WireError
        If the bytes are not exactly one frame of ``count`` values.
    """
    try:
        # Check the declared size first: the decompressor allocates it before reading.
        claimed = zstandard.frame_content_size(data)
        if claimed != count:
            raise WireError(
                f"huffman_decode: expected a frame of {count} bytes, found one of "
                f"{claimed}; the data are corrupted"
            )
        found = zstandard.ZstdDecompressor().decompress(data, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise WireError(
            f"huffman_decode: expected a frame of {count} bytes, found none "
            f"({error}); the data are corrupted or have the wrong length"
        ) from error
    return np.frombuffer(found, dtype=np.uint8)
