"""Former location of `fl_lowrank.parsing.scheduled`, kept for compatibility."""

from __future__ import annotations

from .parsing.scheduled import Scheduled, parse_scheduled

__all__ = ["Scheduled", "parse_scheduled"]
