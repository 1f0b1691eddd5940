"""The wire format: serialization of payloads, requests and replies."""

from typing import TYPE_CHECKING

from ..runtime.lazy_names import build_dir, import_on_use

__all__ = [
    "MAX_DEPTH",
    "TensorLayout",
    "pack",
    "pack_body",
    "unpack",
    "unpack_body",
]

if TYPE_CHECKING:
    from .payloads import MAX_DEPTH, TensorLayout, pack, pack_body, unpack, unpack_body
else:
    __getattr__ = import_on_use(__name__, {x: f".payloads:{x}" for x in __all__})
    __dir__ = build_dir(__name__)
