"""Run functions in separate processes, which may be killed or run out of memory.

Each process is forked from one that has only imported PyTorch, which saves seconds.
"""

import ctypes
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import torch

from simulations.runner.parallel import process_context

_M_MMAP_THRESHOLD = -3  # of glibc's malloc.h


def run[**P, Result](
    function: Callable[P, Result], *args: P.args, **kwargs: P.kwargs
) -> Result:
    """Call a module-level function in a new process; return or raise its outcome.

    Raises
    ------
    BrokenProcessPool
        If the process is killed.
    """
    with ProcessPoolExecutor(
        1, process_context("clients"), torch.set_num_threads, (1,)
    ) as pool:
        return pool.submit(function, *args, **kwargs).result()


def limit_memory(bytes_allowed: int) -> None:
    """Limit the address space of this process to its current size plus some bytes.

    Freed memory is returned to the system. Otherwise the allocator may keep about 100
    MiB of it, which would leave less for the next message.
    """
    if sys.platform == "linux":
        import resource

        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 1 << 17)
        pages = int(Path("/proc/self/statm").read_text().split()[0])
        limit = pages * resource.getpagesize() + bytes_allowed
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
