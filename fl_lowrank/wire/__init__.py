"""The wire format: serialization of payloads, requests and replies."""

from __future__ import annotations

from .payloads import (
    MAX_DEPTH,
    TensorLayout,
    pack,
    pack_body,
    unpack,
    unpack_body,
)

__all__ = [
    "MAX_DEPTH",
    "TensorLayout",
    "pack",
    "pack_body",
    "unpack",
    "unpack_body",
]
