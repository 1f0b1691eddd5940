"""Measures the arrays of a message, without importing PyTorch."""

from __future__ import annotations

from flwr.app import Message


def count_array_bytes(message: Message) -> int:
    """Return the serialized size of a message's arrays, which a byte limit covers."""
    records = message.content.array_records.values() if message.has_content() else ()
    return sum(len(array.data) for record in records for array in record.values())
