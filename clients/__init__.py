"""The client side: mods that compress updates or mix models, and their storage."""

from __future__ import annotations

from .compressed_client import CompressedClient
from .compression import CompressionMod
from .consensus import ConsensusMod
from .moments import load_moments, moments_of
from .storage import ContextHome, FileHome

__all__ = [
    "CompressedClient",
    "CompressionMod",
    "ConsensusMod",
    "ContextHome",
    "FileHome",
    "load_moments",
    "moments_of",
]
