"""Measure the peak RAM of this process, on any operating system."""

from __future__ import annotations

import sys

import psutil


def measure_peak_bytes() -> int:
    """Return the most RAM that this process has used so far."""
    if sys.platform == "win32":
        return int(psutil.Process().memory_info().peak_wset)
    import resource

    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
