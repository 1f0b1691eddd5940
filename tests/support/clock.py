"""A clock that tests control, so that the machine's load cannot cause a timeout."""

import datetime
import sys
import time
from types import SimpleNamespace

import pytest
from flwr.app import Message

#: A minute of real time then counts as less than a tenth of a second.
NEARLY_STOPPED = 1e-3


class Clock:
    """Replaces ``time.time``, ``time.monotonic`` and Flower's timestamps.

    Sleeps and the timeouts of locks and events stay real.

    Parameters
    ----------
    rate : float
        The seconds that pass in one real second. With 0, Flower would give equal
        messages the same ID.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch, rate: float = 1.0) -> None:
        self._skipped = 0.0
        read_real, unix_start, start = time.monotonic, time.time(), time.monotonic()

        def measure() -> float:
            return rate * (read_real() - start) + self._skipped

        class Datetime(datetime.datetime):
            @classmethod
            def now(cls, tz=None):
                return datetime.datetime.fromtimestamp(unix_start + measure(), tz)

        monkeypatch.setattr(time, "time", lambda: unix_start + measure())
        monkeypatch.setattr(time, "monotonic", lambda: start + measure())
        # Flower has moved the module of its function ``now`` between releases.
        dates = sys.modules[sys.modules[Message.__module__].now.__module__]
        replacement = SimpleNamespace(**vars(datetime) | {"datetime": Datetime})
        monkeypatch.setattr(dates, "datetime", replacement)

    def advance(self, seconds: float) -> None:
        self._skipped += seconds
