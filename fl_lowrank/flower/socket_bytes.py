"""Estimates the bytes that a message causes on a deployed client's socket.

Flower sends each object of a message in its own HTTP request; see `coalescing`. The
estimate lists the sizes of these objects without creating them, and adds the requests.
``python -m benchmarks.sockets`` measures the bytes that these counts approximate.

The estimate describes a deployment even in a simulation. It therefore assumes that
messages can be cut into chunks, and never asks the installed Flower.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Literal, NamedTuple

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from .chunks import MAX_CHUNK_BYTES, compute_chunk_size, read_chunk_variable
from .coalescing import (
    KEY,
    NPY_HEADER_BYTES,
    Placer,
    has_large_arrays,
    unique_array_data,
)
from .internals import NUMPY

# Flower's objects, in bytes.
_MESSAGE = 150  # a message without its content
_OBJECT_HEADER = 20  # what precedes a chunk's data, or a parent's links
_LINK = 137  # a child's ID in its parent, without the child's name
_EMPTY_RECORD = 25  # a ConfigRecord or MetricRecord without entries
_ENTRY = 8  # one entry of a record, without its key and value
_NUMBER = 8  # a value that is neither a string nor bytes
_EMPTY_ARRAY = 100  # an Array without chunks
_CHUNK_LINK = 68  # a chunk's ID in its Array

# The parts of a coalesced message, in bytes.
_LISTED_RECORD = 10  # a record's row in the list of records, without its name
_EMPTY_PACK = 105  # packed arrays, without their names, headers and values
_PACKED_HEAD = 3  # an array's name and ``.npy`` header after packing


class SocketBytes(NamedTuple):
    """Bytes that one message causes in each direction, including HTTP headers."""

    up: int
    down: int


# The HTTP requests and responses, without the objects in them, by the direction of the
# message. To receive a message, a client polls, downloads each object, and confirms.
_HTTP_PER_MESSAGE = {"down": SocketBytes(1800, 400), "up": SocketBytes(1068, 240)}
_HTTP_PER_OBJECT = {"down": SocketBytes(931, 198), "up": SocketBytes(1043, 196)}


def estimate_socket_bytes(
    content: RecordDict | None,
    direction: Literal["up", "down"],
    *,
    coalesced: bool = False,
    is_plain: bool = False,
) -> SocketBytes:
    """Estimate the bytes that a message causes on a deployed client's socket.

    Parameters
    ----------
    content : RecordDict, optional
        Content before coalescing; None for an error reply.
    direction : str
        ``down`` to the client, or ``up`` from the client.
    coalesced : bool
        Whether the message is sent coalesced.
    is_plain : bool
        Whether plain Flower sends the message, in its chunks of 5 MiB.
    """
    sizes = [_MESSAGE]
    if content is not None:
        sizes += _list_object_sizes(content, coalesced=coalesced, is_plain=is_plain)
    return _add_requests(sizes, direction)


def estimate_plain_overhead(
    array_sizes: Mapping[str, int], num_records: int, direction: Literal["up", "down"]
) -> int:
    """Estimate what plain Flower adds to a message's data, in both directions."""
    parents = _parent_size(*array_sizes) + num_records * (_LINK + _ENTRY)
    sizes = [_MESSAGE, parents, *[_EMPTY_RECORD] * num_records]
    for size in array_sizes.values():
        if size:  # equal arrays are sent once
            sizes += _array_object_sizes(NPY_HEADER_BYTES + size, MAX_CHUNK_BYTES)
    return sum(_add_requests(sizes, direction)) - sum(array_sizes.values())


def _add_requests(sizes: list[int], direction: Literal["up", "down"]) -> SocketBytes:
    """Return the bytes of the HTTP requests that carry objects of these sizes."""
    per_message, per_object = _HTTP_PER_MESSAGE[direction], _HTTP_PER_OBJECT[direction]
    up = per_message.up + per_object.up * len(sizes)
    down = per_message.down + per_object.down * len(sizes)
    if direction == "down":
        return SocketBytes(up, down + sum(sizes))
    return SocketBytes(up + sum(sizes), down)


def _list_object_sizes(
    content: RecordDict, *, coalesced: bool, is_plain: bool
) -> list[int]:
    """Return the size of each object that Flower creates for a message's content.

    ``content`` is always the content before coalescing.
    """
    objects, arrays = list[int](), list[int]()
    own = _EMPTY_RECORD  # the size of a coalesced message's own ConfigRecord
    singles = list[str]()  # the names of the other records
    fixed_chunk_size = read_chunk_variable()
    placer = Placer(fixed_chunk_size)
    for i, (name, record) in enumerate(content.items()):
        own += len(name) + _LISTED_RECORD
        if not isinstance(record, ArrayRecord):
            size = _estimate_values(record)
            if coalesced:
                own += size
                continue
            objects.append(_EMPTY_RECORD + size)
        elif not coalesced or has_large_arrays(record):
            objects.append(_parent_size(*record))
            arrays += map(len, unique_array_data(record))
        else:
            size = _estimate_packed(record)
            if placer.take_room(size):
                own += size
                continue
            if placer.fits_config(size):
                objects.append(_EMPTY_RECORD + size)
            else:
                objects.append(_parent_size(""))
                arrays.append(size)
        singles.append(str(i) if coalesced else name)
    if coalesced:
        objects.append(own + len(KEY))
        singles.append(KEY)
    chunk_size = MAX_CHUNK_BYTES
    if not is_plain:
        chunk_size = fixed_chunk_size or compute_chunk_size(sum(arrays))
    for size in arrays:
        objects += _array_object_sizes(size, chunk_size)
    return [*objects, _parent_size(*singles)]


def _estimate_values(record: ConfigRecord | MetricRecord) -> int:
    """Return the bytes of a record's keys and values."""
    lists = (x if isinstance(x, list) else [x] for x in record.values())
    values = chain.from_iterable(lists)
    size = sum(len(x) if isinstance(x, str | bytes) else _NUMBER for x in values)
    return size + sum(len(key) + _ENTRY for key in record)


def _estimate_packed(record: ArrayRecord) -> int:
    """Return the bytes that `pack` writes, without packing."""
    num_heads = sum(array.stype == NUMPY for array in record.values())
    size = _EMPTY_PACK + sum(map(len, unique_array_data(record)))
    return size - num_heads * (NPY_HEADER_BYTES - _PACKED_HEAD)


def _array_object_sizes(size: int, chunk_size: int) -> Iterator[int]:
    """Yield the sizes of an array's objects: the Array, then its chunks."""
    pieces = -(-size // chunk_size)
    yield _EMPTY_ARRAY + _CHUNK_LINK * pieces
    for i in range(pieces):
        yield _OBJECT_HEADER + min(size - i * chunk_size, chunk_size)


def _parent_size(*names: str) -> int:
    """Return the size of an object that only refers to child objects."""
    return _OBJECT_HEADER + sum(_LINK + len(name) for name in names)
