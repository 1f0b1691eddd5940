"""The parts of Flower's runtime that create, identify and serialize messages.

Flower has no public API to create a message outside its own runtime, to assign a
message ID, or to serialize a message.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

from flwr.app import Array, Message

from ...flower.internals import (
    SUPERLINK_NODE_ID,
    ProtoMessage,
    TaskIdentity,
    message_from_proto,
    message_to_proto,
)
from ...flower.internals import set_metadata as set_metadata


def become_server(run_id: int) -> None:
    """Let this process create messages as the ServerApp of a run.

    ``Message(...)`` reads its run and sender from a process-wide identity, and raises
    if that is unset. Flower's runtime sets the identity before it starts an app.
    """
    TaskIdentity.task_id = 1
    TaskIdentity.run_id = run_id
    TaskIdentity.node_id = SUPERLINK_NODE_ID


def clear_identity() -> None:
    """Clear the identity that `become_server` has set."""
    for name in ("task_id", "run_id", "node_id"):
        setattr(TaskIdentity, name, None)


@contextmanager
def acting_as_client(run_id: int, node_id: int) -> Iterator[None]:
    """Temporarily give this process the identity of a ClientApp."""
    before = TaskIdentity.run_id, TaskIdentity.node_id
    TaskIdentity.run_id, TaskIdentity.node_id = run_id, node_id
    try:
        yield
    finally:
        TaskIdentity.run_id, TaskIdentity.node_id = before


def to_bytes(message: Message) -> bytes:
    """Serialize a message to protobuf."""
    return cast(bytes, message_to_proto(message).SerializeToString())


def from_bytes(data: bytes) -> Message:
    """Deserialize a message; the result shares no objects with the original."""
    return message_from_proto(ProtoMessage.FromString(data))


def corrupt_message(data: bytes, rng: random.Random) -> bytes:
    """Corrupt one byte in the arrays of a serialized message.

    Bytes values of ConfigRecords count as arrays, because they may hold packed arrays.
    """
    message = from_bytes(data)
    records = dict[str, Any](message.content) if message.has_content() else {}
    places = [
        (record, key)
        for record in records.values()
        for key, value in record.items()
        if _bytes_in(value)
    ]
    if not places:
        return data
    record, key = rng.choice(places)
    value = record[key]
    changed = bytearray(_bytes_in(value))
    changed[rng.randrange(len(changed))] ^= rng.randrange(1, 256)
    data = bytes(changed)
    is_array = isinstance(value, Array)
    record[key] = (
        Array(value.dtype, value.shape, value.stype, data) if is_array else data
    )
    return to_bytes(message)


def _bytes_in(value: object) -> bytes:
    if isinstance(value, Array):
        return value.data
    return value if isinstance(value, bytes) else b""
