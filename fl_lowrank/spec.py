"""Former location of `fl_lowrank.parsing.rules`, kept for compatibility."""

from __future__ import annotations

from .parsing.rules import MAX_RULES, Rule, Trees, built, parse, parse_rules, trees_of

__all__ = [
    "MAX_RULES",
    "Rule",
    "Trees",
    "built",
    "parse",
    "parse_rules",
    "trees_of",
]
