"""Logs the progress of work on a large model."""

from __future__ import annotations

from logging import INFO
from time import monotonic

from ..errors import log

#: Work that takes longer than this is logged, and again at this interval.
INTERVAL_SECONDS = 10.0


class Progress:
    """Counts finished work, and logs it if the work takes long.

    Parameters
    ----------
    action : str
        What is being done, such as ``"encoding"``.
    total : int
        Number of parameters to process.
    """

    def __init__(self, action: str, total: int) -> None:
        self._action, self._total, self._done = action, total, 0
        self._begin = self._logged = monotonic()

    def extend(self, count: int) -> None:
        """Add parameters that must be processed again."""
        self._total += count

    def advance(self, count: int) -> None:
        """Record that ``count`` more parameters are done."""
        self._done += count
        now = monotonic()
        if now - self._logged >= INTERVAL_SECONDS:
            self._logged = now
            text = "fl-lowrank: %s, %.0f of %.0f million parameters after %.0f s"
            millions = self._done / 1e6, self._total / 1e6
            log(INFO, text, self._action, *millions, now - self._begin)
