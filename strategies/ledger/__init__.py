"""Accounting of communication cost: message sizes, and Flower's estimated overhead."""

from .counting import Ledger
from .envelopes import LEGACY_CALL, REGISTRATION, estimate_envelopes
from .rows import DIRECTIONS, PURPOSES, Direction, Entry, MessageContext, Purpose
from .usage import Usage
from .value_sizes import measure_content, measure_records, measure_value

__all__ = [
    "DIRECTIONS",
    "LEGACY_CALL",
    "PURPOSES",
    "REGISTRATION",
    "Direction",
    "Entry",
    "Ledger",
    "MessageContext",
    "Purpose",
    "Usage",
    "estimate_envelopes",
    "measure_content",
    "measure_records",
    "measure_value",
]
