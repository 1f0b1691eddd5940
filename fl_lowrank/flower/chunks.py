"""Cuts the arrays of deployed messages into chunks that a slow link can carry.

Flower sends each chunk of an array in an HTTP request, two requests at a time. With
TLS, Flower gives up on a request after about 30 s: on the uplink by its HTTP client's
write timeout, and on the downlink because the SuperLink takes the connection for
idle. Its own chunks of 5 MiB therefore need about 3 Mbit/s.

Here a chunk has 1/64 of a message's arrays. Every chunk then arrives in time if the
whole message takes up to about ten minutes, and the number of requests stays small.
Receivers accept chunks of any size, so they need no support for this.

A size in `CHUNK_VARIABLE` replaces that rule. Messages are then cut here too, because
Flower reads the variable when it is imported, and so misses a value that the app sets.

This module does not import PyTorch, since every reply of a client passes through it.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from copy import copy
from functools import cache
from logging import WARNING

from flwr.app import Array, ArrayRecord, Message, RecordDict

from ..errors import log
from .internals import can_set_chunks, copy_with_chunks, read_largest_chunk

#: The environment variable for Flower's own chunk size. Never assign the constant that
#: Flower fills from it: Flower reads that again for each chunk, so a change by another
#: thread corrupts an array without any error.
CHUNK_VARIABLE = "FLWR_PRIVATE_MAX_ARRAY_CHUNK_SIZE"
#: Flower's default chunk size.
MAX_CHUNK_BYTES = 5 << 20
#: Two chunks of this size take 17 s at 0.25 Mbit/s.
MIN_CHUNK_BYTES = 256 << 10
_CHUNKS_PER_MESSAGE = 64
#: Sizes are rounded down to a multiple of this. The legacy API sends each client's
#: message separately, and those differ by a few bytes. With equal chunks, Flower still
#: uploads their shared arrays only once.
_STEP_BYTES = 4096


def read_chunk_variable() -> int | None:
    """Return the chunk size that the user has set, if any."""
    text = os.environ.get(CHUNK_VARIABLE)
    return None if text is None else _parse_chunk_size(text)


@cache  # one warning for each value in a process
def _parse_chunk_size(text: str) -> int | None:
    """Return a valid size; otherwise warn, since plain Flower would run such an app."""
    with suppress(ValueError):
        if int(text) > 0:
            return int(text)
    log(
        WARNING,
        "fl-lowrank: expected a positive number of bytes in %s, found %r, which is "
        "ignored; write for example %d",
        CHUNK_VARIABLE,
        text,
        MIN_CHUNK_BYTES,
    )
    return None


def find_fixed_chunk_size() -> int | None:
    """Return the chunk size of all messages, or None if it depends on the message.

    The size is fixed if the user has set it, or if Flower offers no way to cut.
    """
    return read_chunk_variable() or (None if can_set_chunks() else MAX_CHUNK_BYTES)


def compute_chunk_size(message_bytes: int) -> int:
    """Return the chunk size for a message whose arrays have this total size."""
    size = message_bytes // _CHUNKS_PER_MESSAGE
    return min(max(size - size % _STEP_BYTES, MIN_CHUNK_BYTES), MAX_CHUNK_BYTES)


def cut_into_chunks(messages: Iterable[Message]) -> list[Message]:
    """Return the messages to send in place of these, which are not modified.

    A message with a large array is replaced by a copy that shares its metadata, and
    the bytes of its arrays. An array in several messages gets the smallest of their
    chunk sizes in all of them, so that Flower uploads it only once.
    """
    messages = list(messages)
    sizes = _choose_chunk_sizes(messages)
    if not sizes or not can_set_chunks():
        return messages
    cutter = _Cutter(sizes)
    return [cutter.cut_message(message) for message in messages]


def _choose_chunk_sizes(messages: Iterable[Message]) -> dict[int, int]:
    """Return the chunk size of each array to cut, by the ``id`` of its bytes."""
    sizes, fixed_size = dict[int, int](), read_chunk_variable()
    for message in messages:
        arrays = _list_arrays(message)
        size = fixed_size or compute_chunk_size(
            sum(len(array.data) for array in arrays)
        )
        for array in arrays:
            if read_largest_chunk(array) > size:
                sizes[id(array.data)] = min(size, sizes.get(id(array.data), size))
    return sizes


def _list_arrays(message: Message) -> list[Array]:
    records = message.content.array_records.values() if message.has_content() else ()
    return [array for record in records for array in record.values()]


class _Cutter:
    """Copies messages with small chunks; what the originals share, the copies share."""

    def __init__(self, sizes: dict[int, int]) -> None:
        self._sizes = sizes
        self._records: dict[int, ArrayRecord] = {}  # by the id of the original
        self._arrays: dict[tuple[object, ...], Array] = {}

    def cut_message(self, message: Message) -> Message:
        if not any(id(array.data) in self._sizes for array in _list_arrays(message)):
            return message
        records = message.content.array_records
        cut = {name: self._cut_record(record) for name, record in records.items()}
        message = copy(message)
        message.content = RecordDict({**message.content, **cut})
        return message

    def _cut_record(self, record: ArrayRecord) -> ArrayRecord:
        if id(record) not in self._records:
            # The constructor would copy the arrays without their chunks.
            cut = self._records[id(record)] = ArrayRecord()
            for name, array in record.items():
                cut[name] = self._cut_array(array)
        return self._records[id(record)]

    def _cut_array(self, array: Array) -> Array:
        size = self._sizes.get(id(array.data))
        if size is None:
            return array
        key = id(array.data), array.dtype, tuple(array.shape), array.stype
        if key not in self._arrays:
            self._arrays[key] = copy_with_chunks(array, size)
        return self._arrays[key]
