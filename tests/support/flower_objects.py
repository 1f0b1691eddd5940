"""The objects in which a deployed Flower sends a message, one HTTP request each."""

from collections.abc import Iterator
from typing import Any

#: What a chunk or a ConfigRecord may take beside its arrays, such as its header.
HEADER_BYTES = 2000


def walk_objects(obj: Any) -> Iterator[Any]:
    """Yield an object of Flower and all its descendants."""
    yield obj
    for child in (obj.children or {}).values():
        yield from walk_objects(child)


def list_object_sizes(obj: Any) -> list[int]:
    return [len(part.deflate()) for part in walk_objects(obj)]


def count_uploaded_bytes(*objects: Any) -> int:
    """Return the bytes of some objects together; Flower uploads equal parts once."""
    parts = {part.object_id: part for obj in objects for part in walk_objects(obj)}
    return sum(len(part.deflate()) for part in parts.values())


def transmit(obj: Any) -> Any:
    """Serialize and deserialize each object separately, as Flower does."""
    children = {key: transmit(child) for key, child in (obj.children or {}).items()}
    return type(obj).inflate(obj.deflate(), children)
