"""Accounting of communication cost: message sizes, and Flower's estimated overhead."""

from .counting import Ledger
from .rows import DIRECTIONS, PURPOSES, Direction, Entry, MessageContext, Purpose
from .usage import Usage

__all__ = [
    "DIRECTIONS",
    "PURPOSES",
    "Direction",
    "Entry",
    "Ledger",
    "MessageContext",
    "Purpose",
    "Usage",
]
