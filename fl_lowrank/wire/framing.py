"""Message framing: magic bytes, format version, checksum and bounds-checked reading.

A message consists of two magic bytes, the format version, a body, and the CRC-32 of all
three. The CRC detects corruption but not tampering.
"""

import functools
from io import BufferedIOBase

import torch
from zlib_ng import zlib_ng

from ..codecs.numbers import read_varint, write_varint
from ..errors import InputError, VersionError, WireError

crc32 = zlib_ng.crc32  # four times as fast as that of zlib

#: Magic bytes and version of payloads; requests and replies have their own.
MAGIC, VERSION = b"FL", 1
#: Size of a checksum in bytes.
CHECKSUM_SIZE = 4
_MISMATCH = "{}: the checksum does not match; the data is truncated or corrupted"
_CHUNK_BYTES = 1 << 20  # read at a time to verify a file

#: Dtype codes of the wire format; never renumber them.
DTYPES: dict[int, torch.dtype] = {
    0: torch.float32,
    1: torch.float16,
    2: torch.bfloat16,
    3: torch.float64,
    4: torch.int64,
    5: torch.int32,
    6: torch.int16,
    7: torch.int8,
    8: torch.uint8,
    9: torch.bool,
}
DTYPE_CODES = {dtype: code for code, dtype in DTYPES.items()}
#: The dtypes of a model's arrays, by their names in NumPy. A complex array consists of
#: pairs of floats, and an array of any other dtype of bytes; see `flower.conversions`.
ARRAY_DTYPES: dict[str, torch.dtype] = {
    name: getattr(torch, name)
    for name in (
        *("bool", "float16", "float32", "float64"),
        *("int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"),
    )
}
#: A message, or a zero-copy view of a part of one.
type Buffer = bytes | memoryview


def dtype_code(dtype: torch.dtype) -> int:
    """Return the wire code of a dtype; raise `InputError` if it has none."""
    if dtype not in DTYPE_CODES:
        names = ", ".join(str(d).removeprefix("torch.") for d in DTYPE_CODES)
        msg = (
            f"wire: expected one of the dtypes {names}, found {dtype}; convert the "
            "tensor first"
        )
        raise InputError(msg)
    return DTYPE_CODES[dtype]


def checksum(*parts: bytes | memoryview) -> bytes:
    """Return the CRC-32 of the concatenated parts."""
    crc = functools.reduce(lambda crc, part: crc32(part, crc), parts, 0)
    return crc.to_bytes(CHECKSUM_SIZE, "little")


def verify_checksum(data: bytes | bytearray | memoryview, what: str) -> memoryview:
    """Verify and strip the trailing checksum; raise `WireError` on a mismatch."""
    body, found = memoryview(data)[:-CHECKSUM_SIZE], data[-CHECKSUM_SIZE:]
    if checksum(body) != bytes(found):
        raise WireError(_MISMATCH.format(what))
    return body


def verify_file_checksum(file: BufferedIOBase, size: int, what: str) -> None:
    """Verify the checksum that follows a file's next ``size`` bytes, in constant RAM.

    The file's position is unchanged afterwards. A mismatch raises `WireError`.
    """
    begin, crc = file.tell(), 0
    chunk = memoryview(bytearray(min(max(size, 0), _CHUNK_BYTES)))
    while size > 0 and (count := file.readinto(chunk[:size])):
        size, crc = size - count, crc32(chunk[:count], crc)
    if file.read(CHECKSUM_SIZE) != crc.to_bytes(CHECKSUM_SIZE, "little"):
        raise WireError(_MISMATCH.format(what))
    file.seek(begin)


def seal(*body: Buffer, magic: bytes = MAGIC, version: int | None = None) -> bytes:
    """Frame a body, which may come in parts, with magic, version and checksum."""
    parts = (magic, bytes([version or VERSION]), *body)
    return b"".join((*parts, checksum(*parts)))


def open_sealed(
    data: Buffer, magic: bytes = MAGIC, version: int | None = None
) -> Reader:
    """Verify magic, version and checksum, and return a reader for the body."""
    start, version = len(magic) + 1, version or VERSION
    what = "message" if magic == MAGIC else "envelope"
    if len(data) < start + CHECKSUM_SIZE or data[: len(magic)] != magic:
        msg = (
            f"{what}: expected a frame that starts with {magic!r}, found {len(data)} "
            f"bytes starting with {bytes(data[:4])!r}; was it sent by fl-lowrank?"
        )
        raise WireError(msg)
    if data[len(magic)] != version:
        msg = (
            f"{what}: expected format version {version}, found {data[len(magic)]}; "
            "install the same major version of fl-lowrank on both ends"
        )
        raise VersionError(msg)
    return Reader(data, start, len(verify_checksum(data, what)))


def prefix_with_length(data: Buffer) -> bytes:
    """Put the length before some bytes, so that others can follow them."""
    return b"".join((write_varint(len(data)), data))


def split_by_length(data: Buffer) -> tuple[Buffer, Buffer]:
    """Return the bytes that `prefix_with_length` has framed, and those that follow."""
    reader = Reader(data)
    framed = reader.take_framed()
    return framed, memoryview(data)[len(data) - reader.left :]


class Reader:
    """Sequential reader of bytes that never reads past their end.

    Parameters
    ----------
    data : Buffer
        The bytes to read; only the parts that are taken are copied.
    start, end : int
        The range of ``data`` to read; by default all of it.

    Attributes
    ----------
    left : int
        Number of bytes still to be read.
    """

    def __init__(self, data: Buffer, start: int = 0, end: int | None = None) -> None:
        self._data = data
        self._end = len(data) if end is None else end
        self.left = self._end - start

    def take(self, count: int | None = None) -> bytes:
        """Read exactly ``count`` bytes; by default all remaining bytes."""
        count = self.left if count is None else count
        if count > self.left:
            msg = (
                f"wire: expected {count} more bytes, found {self.left}; the message "
                "is truncated"
            )
            raise WireError(msg)
        start = self._end - self.left
        self.left -= count
        return bytes(self._data[start : start + count])

    def take_framed(self) -> bytes:
        """Read the bytes that `prefix_with_length` has framed."""
        return self.take(self.varint(self.left, "a field's length"))

    def consume_if_next(self, expected: bytes) -> bool:
        """Consume ``expected`` if it comes next, and return whether it did."""
        start, size = self._end - self.left, len(expected)
        if size > self.left or self._data[start : start + size] != expected:
            return False
        self.left -= size
        return True

    def varint(self, at_most: int, what: str) -> int:
        """Read a variable-length integer that must not exceed ``at_most``."""
        start = self._end - self.left
        value, end = read_varint(self._data, start)
        self.take(end - start)
        if value > at_most:
            msg = f"wire: expected {what} to be at most {at_most}, found {value}"
            raise WireError(msg)
        return value

    def finish(self) -> None:
        """Raise `WireError` if unread bytes remain."""
        if self.left:
            msg = f"wire: {self.left} bytes left over at the end"
            raise WireError(msg)
