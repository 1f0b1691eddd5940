"""Serialization primitives without entropy coding, and an entropy estimate.

Booleans take one bit each, least significant first. Unsigned integers are packed at a
width known to both the encoder and the decoder. Single integers are unsigned LEB128
varints (seven bits per byte, least significant first), with zigzag encoding for signed
values. Raw tensor entries are little-endian, without a header.
"""

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import InputError, WireError

_MAX_BYTES = 10  # ceil(64 / 7)
# NumPy has no bfloat16, so its bit pattern is stored as a 16-bit integer.
_WIRE_DTYPES: dict[torch.dtype, np.dtype[np.generic]] = {
    torch.float16: np.dtype("<f2"),
    torch.bfloat16: np.dtype("<i2"),
    torch.float32: np.dtype("<f4"),
    torch.float64: np.dtype("<f8"),
    torch.int8: np.dtype("i1"),
    torch.int16: np.dtype("<i2"),
    torch.int32: np.dtype("<i4"),
    torch.int64: np.dtype("<i8"),
    torch.uint8: np.dtype("u1"),
    torch.bool: np.dtype("?"),
}


def write_varint(value: int) -> bytes:
    """Write an unsigned integer of at most 64 bits as LEB128.

    Parameters
    ----------
    value : int
        In ``[0, 2**64)``.

    Returns
    -------
    bytes
        The shortest encoding, with one byte per seven bits.

    Raises
    ------
    InputError
        If the value is negative or needs more than 64 bits.
    """
    if not 0 <= value < 1 << 64:
        raise InputError(
            f"write_varint: expected 0 <= value < 2**64, found {value}; "
            "use zigzag() for signed values"
        )
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def read_varint(data: bytes | memoryview, pos: int) -> tuple[int, int]:
    """Read an unsigned LEB128 integer, accepting only the shortest encoding.

    Parameters
    ----------
    data : bytes
        Buffer that contains the integer.
    pos : int
        Offset of its first byte.

    Returns
    -------
    tuple[int, int]
        The value, and the offset after it.

    Raises
    ------
    WireError
        If the bytes end early, the form is not the shortest, or the value needs
        more than 64 bits.
    """
    if pos < len(data) and data[pos] < 0x80:  # common case: a single byte
        return data[pos], pos + 1
    value = 0
    for index, byte in enumerate(data[pos : pos + _MAX_BYTES]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            if byte == 0 and index:
                raise WireError(
                    f"read_varint: expected the shortest form at byte {pos}, found "
                    f"{index + 1} bytes for {value}; the data are corrupted"
                )
            if value >> 64:
                raise WireError(
                    f"read_varint: expected at most 64 bits at byte {pos}, found "
                    f"{value.bit_length()}; the data are corrupted"
                )
            return value, pos + index + 1
    raise WireError(
        f"read_varint: expected an integer of at most {_MAX_BYTES} bytes at byte "
        f"{pos}, found an unterminated one in {len(data)} bytes; the data are "
        "truncated or corrupted"
    )


def zigzag(value: int) -> int:
    """Map 0, -1, 1, -2, 2, ... to 0, 1, 2, 3, 4, ...

    Parameters
    ----------
    value : int
        Any integer.

    Returns
    -------
    int
        The unsigned code; below ``2**64`` if ``-2**63 <= value < 2**63``.
    """
    return 2 * value if value >= 0 else -2 * value - 1


def unzigzag(value: int) -> int:
    """Invert :func:`zigzag`.

    Parameters
    ----------
    value : int
        A non-negative integer.

    Returns
    -------
    int
        The signed integer.
    """
    return value >> 1 if value % 2 == 0 else -(value >> 1) - 1


def encode_raw(x: Tensor) -> bytes:
    """Write the entries of a tensor as little-endian bytes, bit for bit.

    Parameters
    ----------
    x : Tensor
        Of dtype float16, bfloat16, float32, float64, int8, int16, int32, int64,
        uint8 or bool, on any device; entries are taken in row-major order.

    Returns
    -------
    bytes
        ``x.numel()`` times the item size.

    Raises
    ------
    InputError
        If the dtype is none of these.
    """
    wire_dtype = _wire_dtype("encode_raw", x.dtype)
    x = x.detach().cpu().contiguous()
    if x.dtype == torch.bfloat16:
        x = x.view(torch.int16)
    return x.numpy().astype(wire_dtype, copy=False).tobytes()


def decode_raw(data: bytes, dtype: torch.dtype) -> Tensor:
    """Invert :func:`encode_raw`.

    Parameters
    ----------
    data : bytes
        Raw entries; the length must be a multiple of the item size.
    dtype : torch.dtype
        The dtype that was encoded.

    Returns
    -------
    Tensor
        One-dimensional, on the CPU, not sharing memory with ``data``.

    Raises
    ------
    WireError
        If the length is not a multiple of the item size, or a bool is not 0 or 1.
    InputError
        If the dtype is not one that :func:`encode_raw` takes.
    """
    wire_dtype = _wire_dtype("decode_raw", dtype)
    if len(data) % wire_dtype.itemsize:
        raise WireError(
            f"decode_raw: expected a multiple of {wire_dtype.itemsize} bytes for "
            f"{dtype}, found {len(data)}; the data are truncated or have trailing "
            "bytes"
        )
    if dtype == torch.bool and data.translate(None, b"\x00\x01"):
        raise WireError(
            "decode_raw: expected bytes 0 and 1 for torch.bool, found others; the "
            "data are corrupted"
        )
    stored = np.frombuffer(data, dtype=wire_dtype)
    x = torch.from_numpy(stored.astype(wire_dtype.newbyteorder("="), copy=True))
    return x.view(dtype) if dtype == torch.bfloat16 else x


def _wire_dtype(caller: str, dtype: torch.dtype) -> np.dtype[np.generic]:
    try:
        return _WIRE_DTYPES[dtype]
    except KeyError:
        names = ", ".join(str(known).removeprefix("torch.") for known in _WIRE_DTYPES)
        raise InputError(
            f"{caller}: expected one of the dtypes {names}, found {dtype}; convert "
            "the tensor first"
        ) from None


def pack_mask(mask: NDArray[np.bool_]) -> bytes:
    """Pack booleans into bytes, least significant bit first, padded with zeros.

    Parameters
    ----------
    mask : ndarray of bool
        One-dimensional.

    Returns
    -------
    bytes
        ``ceil(len(mask) / 8)`` bytes.

    Raises
    ------
    InputError
        If the array is not a vector of booleans.
    """
    if mask.dtype != np.bool_ or mask.ndim != 1:
        raise InputError(
            "pack_mask: expected a one-dimensional array of booleans, found "
            f"{mask.dtype} of shape {mask.shape}; convert it first"
        )
    return np.packbits(mask, bitorder="little").tobytes()


def unpack_mask(data: bytes | NDArray[np.uint8], count: int) -> NDArray[np.bool_]:
    """Decode and validate the output of :func:`pack_mask`.

    Parameters
    ----------
    data : bytes or ndarray of uint8
        Exactly ``ceil(count / 8)`` bytes, padded with zeros.
    count : int
        How many bits to return.

    Returns
    -------
    ndarray of bool
        One-dimensional.

    Raises
    ------
    WireError
        If the length is wrong or the padding is not zero.
    """
    check_mask(data, count)
    packed = np.frombuffer(data, dtype=np.uint8)
    return np.unpackbits(packed, count=count, bitorder="little").view(np.bool_)


def check_mask(data: bytes | NDArray[np.uint8], count: int) -> None:
    """Check that ``data`` is a valid output of :func:`pack_mask` for ``count`` bits.

    Raises
    ------
    WireError
        If the length is wrong or the padding is not zero.
    """
    if count < 0 or len(data) != -(-count // 8):
        raise WireError(
            f"mask: expected {-(-count // 8)} bytes for {count} bits, found "
            f"{len(data)}; the data are corrupted or have the wrong length"
        )
    if count % 8 and data[-1] >> count % 8:
        raise WireError(
            f"mask: expected zeros after the last of {count} bits, found byte "
            f"{data[-1]:#04x}; the data are corrupted"
        )


def entropy_bits(counts: NDArray[Any]) -> float:
    """Return the total order-0 entropy, in bits, of values with these counts."""
    found = counts[counts > 0].astype(np.float64)
    return float(found @ np.log2(found.sum() / found))


def bit_length(values: NDArray[np.uint64]) -> NDArray[np.int64]:
    """Count the bits of each value, like ``int.bit_length``.

    Parameters
    ----------
    values : ndarray of uint64
        Any shape.

    Returns
    -------
    ndarray of int64
        In ``[0, 64]``.
    """
    # Clear the bit after the leading one, so that the conversion to float cannot round
    # up to the next power of two.
    found = (values & ~(values >> np.uint64(1))).astype(np.float64)
    return np.frexp(found)[1].astype(np.int64)


def pack_uints(values: NDArray[np.uint64], width: int) -> bytes:
    """Pack unsigned integers into ``width`` bits each.

    The complete low bytes come first, as one plane per byte position. The remaining top
    bits (fewer than eight) of all values follow as one bit stream. This layout needs no
    loop over the values, and at most seven bits of padding.

    Parameters
    ----------
    values : ndarray of uint64
        One-dimensional; each below ``2**width``.
    width : int
        In ``[0, 64]``.

    Returns
    -------
    bytes
        ``len(values) * (width // 8) + ceil(len(values) * (width % 8) / 8)`` bytes.
    """
    num_planes, rest = divmod(width, 8)
    planes = [_byte_plane(values, plane).tobytes() for plane in range(num_planes)]
    if rest:
        tops = _byte_plane(values, num_planes)[:, None]
        bits = np.unpackbits(tops, axis=1, count=rest, bitorder="little")
        planes.append(np.packbits(bits, bitorder="little").tobytes())
    return b"".join(planes)


def pack_uneven_uints(values: NDArray[np.uint64], widths: NDArray[np.int64]) -> bytes:
    """Like :func:`pack_uints`, but with a separate width (at most 63) per value."""
    whole, rest = np.divmod(widths.astype(np.uint8), 8)
    planes = [
        _byte_plane(values[whole > plane], plane).tobytes()
        for plane in range(whole.max(initial=0))
    ]
    tops = (values >> 8 * whole.astype(np.uint64)).astype(np.uint8)
    bits = np.unpackbits(tops[:, None], axis=1, bitorder="little")
    bits = np.packbits(bits[np.arange(8) < rest[:, None]], bitorder="little")
    return b"".join([*planes, bits.tobytes()])


def _byte_plane(values: NDArray[np.uint64], plane: int) -> NDArray[np.uint8]:
    """Return byte number ``plane`` of each value; 0 is the least significant."""
    return (values >> np.uint64(8 * plane)).astype(np.uint8)


def unpack_uints(data: bytes, width: int, count: int) -> NDArray[np.uint64]:
    """Decode and validate the output of :func:`pack_uints`.

    Raises
    ------
    WireError
        If the length is wrong or the padding is not zero.
    """
    planes, rest = divmod(width, 8)
    if planes * count > len(data):
        raise WireError(
            f"unpack_uints: expected at least {planes * count} bytes for {count} "
            f"integers, found {len(data)}; the data are truncated"
        )
    values = _unpack_narrow(data[planes * count :], rest, count).astype(np.uint64)
    if planes:
        values <<= np.uint64(8 * planes % 64)
    for plane in range(planes if count else 0):
        column = np.frombuffer(data, np.uint8, count, plane * count)
        values |= column.astype(np.uint64) << np.uint64(8 * plane)
    return values


def unpack_uneven_uints(data: bytes, widths: NDArray[np.int64]) -> NDArray[np.uint64]:
    """Decode and validate the output of :func:`pack_uneven_uints`.

    Raises
    ------
    WireError
        If the length is wrong or the padding is not zero.
    """
    whole, rest = np.divmod(widths.astype(np.uint8), 8)
    start = int(whole.sum(dtype=np.int64))
    if start > len(data):
        raise WireError(
            f"unpack_uints: expected at least {start} bytes for {len(widths)} "
            f"integers, found {len(data)}; the data are truncated"
        )
    bits = np.zeros((len(widths), 8), dtype=np.bool_)
    bits[np.arange(8) < rest[:, None]] = unpack_mask(
        data[start:], int(rest.sum(dtype=np.int64))
    )
    tops = np.packbits(bits, axis=1, bitorder="little")[:, 0]
    values: NDArray[np.uint64] = tops.astype(np.uint64) << 8 * whole.astype(np.uint64)
    pos = 0
    for plane in range(whole.max(initial=0)):
        reaches = whole > plane
        size = int(np.count_nonzero(reaches))
        column = np.frombuffer(data, dtype=np.uint8, count=size, offset=pos)
        values[reaches] |= column.astype(np.uint64) << np.uint64(8 * plane)
        pos += size
    return values


def _unpack_narrow(data: bytes, width: int, count: int) -> NDArray[np.uint8]:
    """Like :func:`unpack_uints`, for a width below 8 bits."""
    check_mask(data, width * count)
    if width == 0:
        return np.zeros(count, dtype=np.uint8)
    # Eight values occupy `width` bytes. Read an overlapping 64-bit word for each group.
    padded = bytes(data) + bytes(8)
    words = np.ndarray(-(-count // 8), "<u8", padded, strides=width).copy()
    # Move the halves of each word apart, recursively, until each value has one byte.
    for half in (4, 2, 1):
        ones = (1 << half * width) - 1
        low = sum(ones << start for start in range(0, 64, 16 * half))
        high = words & np.uint64(low << half * width)
        high <<= np.uint64(half * (8 - width))
        words &= np.uint64(low)
        words |= high
    return words.view(np.uint8)[:count]
