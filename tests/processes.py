"""Functions in processes of their own, which may be killed or run out of memory.

Each is a fork of one that has imported PyTorch, which takes seconds, and done no more.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import ParamSpec, TypeVar

import torch

from simulations.runner.parallel import process_context

P = ParamSpec("P")
Result = TypeVar("Result")

_M_MMAP_THRESHOLD = -3  # of glibc's malloc.h


def run(function: Callable[P, Result], *args: P.args, **kwargs: P.kwargs) -> Result:
    """Call a function of a module in a new process, and give what it gives or raises.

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
    """Let this process map no more than so many bytes besides those it has.

    What is freed goes back to the system: the allocator would keep a hundred MiB of it,
    or not, as it happens, and less would be left for the next message.
    """
    if sys.platform == "linux":
        import resource

        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 1 << 17)
        pages = int(Path("/proc/self/statm").read_text().split()[0])
        limit = pages * resource.getpagesize() + bytes_allowed
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
