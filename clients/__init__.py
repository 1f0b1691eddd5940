"""Mods for a ClientApp: they compress its replies, or mix its model with others."""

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
