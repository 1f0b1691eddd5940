"""Fast Huffman coding of bytes; the only module that uses Zstandard.

Only the literal coding of the Zstandard format (RFC 8878) is needed. Match finding is
reduced to a hash table of 64 entries and a minimum match of seven bytes, because random
data has almost no matches, and each would cost more than it saves.
"""

import numpy as np
from numpy.typing import NDArray

from ..errors import MissingPackageError, WireError

try:
    from compression import zstd
except ImportError as error:
    raise MissingPackageError(
        "fl-lowrank needs Python's module compression.zstd, but this Python was built "
        "without libzstd. Install its headers (libzstd-dev on Debian and Ubuntu, "
        "libzstd-devel on Fedora, zstd with Homebrew) and build Python again, or "
        "install a prebuilt Python, as with: uv python install"
    ) from error

_OPTIONS: dict[int, int] = {
    zstd.CompressionParameter.strategy: zstd.Strategy.fast,
    zstd.CompressionParameter.min_match: 7,
    zstd.CompressionParameter.hash_log: 6,
    zstd.CompressionParameter.window_log: 17,
}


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
    return zstd.compress(values.data, options=_OPTIONS)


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
    decoder = zstd.ZstdDecompressor()
    try:
        claimed = zstd.get_frame_info(data).decompressed_size
        if claimed != count:
            raise _create_error(count, f"one of {claimed or 'unknown size'}")
        # One byte more lets the decoder reach the frame's end, but no further.
        found = decoder.decompress(data, max_length=count + 1)
    except zstd.ZstdError as error:
        raise _create_error(count, f"none ({error})") from error
    if not decoder.eof or decoder.unused_data or len(found) != count:
        raise _create_error(count, "one that ends before or after the data")
    return np.frombuffer(found, dtype=np.uint8)


def _create_error(count: int, found: str) -> WireError:
    return WireError(
        f"huffman_decode: expected a frame of {count} bytes, found {found}; the data "
        "are corrupted or have the wrong length"
    )
