"""Former location of `fl_lowrank.parsing.syntax`, kept for compatibility."""

from __future__ import annotations

from .parsing.syntax import MAX_LENGTH, Call, Chain, check_length
from .wire.payloads import MAX_DEPTH

__all__ = ["MAX_DEPTH", "MAX_LENGTH", "Call", "Chain", "check_length"]
