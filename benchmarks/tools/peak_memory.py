"""Measure the peak RAM of this process, on any operating system."""

import sys
from pathlib import Path

import psutil


def measure_peak_bytes() -> int:
    """Return the most RAM that this process has used so far."""
    if sys.platform == "win32":
        return int(psutil.Process().memory_info().peak_wset)
    if sys.platform == "linux":  # whose ru_maxrss starts at the parent's peak
        status = Path("/proc/self/status").read_text("utf-8")
        return 1024 * int(status.partition("VmHWM:")[2].split()[0])
    import resource

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
