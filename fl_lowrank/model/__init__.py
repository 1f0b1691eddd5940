"""Encodes, decodes and sums the update of a complete model as one byte string."""

from __future__ import annotations

from .codec import SMALL, Layout, ModelCodec, layout_of
from .encoding import Group, read_payloads

__all__ = ["SMALL", "Group", "Layout", "ModelCodec", "layout_of", "read_payloads"]
