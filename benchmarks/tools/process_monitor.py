"""Measure the CPU time and the RAM of other processes."""

import threading
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType

import numpy as np
import psutil

from simulations.runner.processes import marked_processes

_PERIOD_SECONDS = 0.1


def find_processes(mark: str, *programs: str) -> list[psutil.Process]:
    """Find the processes of a run that execute one of the programs."""
    return [
        process
        for process in marked_processes(mark)
        if any(Path(part).name in programs for part in process.cmdline()[:2])
    ]


class ProcessMonitor:
    """A context manager that samples the total CPU time and RAM of some processes.

    The methods' ``begin`` and ``end`` are readings of the monotonic clock.
    """

    def __init__(self, processes: Sequence[psutil.Process]) -> None:
        self._processes = processes
        self._timestamps: list[float] = []
        self._cpu_seconds: list[float] = []
        self._resident_bytes: list[int] = []
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._sample)

    def __enter__(self) -> ProcessMonitor:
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

    def count_cpu_seconds(self, begin: float, end: float) -> float:
        """Return the CPU seconds used in an interval."""
        before, after = np.interp([begin, end], self._timestamps, self._cpu_seconds)
        return float(after - before)

    def find_peak_bytes(self, begin: float, end: float) -> int:
        """Return the largest sample of resident memory in an interval."""
        samples = zip(self._timestamps, self._resident_bytes, strict=True)
        return max(size for timestamp, size in samples if begin <= timestamp <= end)

    def _sample(self) -> None:
        while not self._ends.wait(_PERIOD_SECONDS):
            try:
                times = [process.cpu_times() for process in self._processes]
                sizes = [process.memory_info().rss for process in self._processes]
            except psutil.NoSuchProcess:  # the training has ended
                return
            self._timestamps.append(time.monotonic())
            self._cpu_seconds.append(sum(t.user + t.system for t in times))
            self._resident_bytes.append(sum(sizes))
