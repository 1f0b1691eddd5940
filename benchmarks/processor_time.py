"""Measure the CPU time of other processes."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from types import TracebackType

import numpy as np
import psutil

_PERIOD_SECONDS = 0.1


class CpuTime:
    """A context manager that samples the CPU time of some processes."""

    def __init__(self, processes: Sequence[psutil.Process]) -> None:
        self._processes = processes
        self._timestamps: list[float] = []
        self._cpu_seconds: list[float] = []
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._sample)

    def __enter__(self) -> CpuTime:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._ends.set()
        self._thread.join()

    def between(self, begin: float, end: float) -> float:
        """Return the CPU seconds used between two readings of the monotonic clock."""
        before, after = np.interp([begin, end], self._timestamps, self._cpu_seconds)
        return float(after - before)

    def _sample(self) -> None:
        while not self._ends.wait(_PERIOD_SECONDS):
            try:
                times = [process.cpu_times() for process in self._processes]
            except psutil.NoSuchProcess:  # the training has ended
                return
            self._timestamps.append(time.monotonic())
            self._cpu_seconds.append(sum(t.user + t.system for t in times))
