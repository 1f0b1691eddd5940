"""An order-preserving parallel map that uses threads if CPU cores are available.

The entropy coders, NumPy and PyTorch release the GIL while they work. The number of
threads is ``torch.get_num_threads()``, which is 1 in Ray's simulated clients, since
they share their cores.
"""

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from threading import local

import torch

from .default_device import cpu_by_default, find_thread_limiters, limit_threads

_AHEAD_BYTES = 2**28  # RAM limit for results that are not yet consumed
#: The limit for workers that cannot be restricted to a share of PyTorch's threads.
_MAX_UNLIMITED_WORKERS = 2


class _ThreadState(local):
    #: The cores that a thread's workers may use, within `use_serial_operators`.
    cores = 0
    #: False within `use_calling_thread`.
    may_start_workers = True


_thread = _ThreadState()


def map_in_threads[Item, Result](
    function: Callable[[Item], Result],
    items: Iterable[Item],
    num_bytes: int,
    most: int | None = None,
) -> Iterator[Result]:
    """Yield a function's result for each item, in the order of the items.

    Parameters
    ----------
    function : callable
        Library code to apply; its result must not depend on other items.
    items : iterable
        The arguments, which are consumed lazily.
    num_bytes : int
        Approximate size of one result; larger results allow fewer threads.
    most : int, optional
        Largest number of items in progress. They share PyTorch's threads.
    """
    function = cpu_by_default()(function)
    if _thread.cores:
        function = use_serial_operators()(function)
    threads = _thread.cores or torch.get_num_threads()
    count = min(threads, _AHEAD_BYTES // max(num_bytes, 1), most or threads)
    if count > _MAX_UNLIMITED_WORKERS and not find_thread_limiters():
        count = _MAX_UNLIMITED_WORKERS
    if count <= 1 or not _thread.may_start_workers:
        yield from map(function, items)
        return
    ahead: deque[Future[Result]] = deque()
    settings = threads // count, torch.is_grad_enabled()
    with ThreadPoolExecutor(
        count, initializer=_set_up_worker, initargs=settings
    ) as pool:
        for item in items:
            ahead.append(pool.submit(function, item))
            if len(ahead) > count:
                yield ahead.popleft().result()
        while ahead:
            yield ahead.popleft().result()


@contextmanager
def use_serial_operators() -> Iterator[None]:
    """Compute each operator in one thread; `map_in_threads` still uses all cores.

    A sum or a product that PyTorch divides among threads is rounded differently for
    each number of threads. Windows cannot limit one thread alone, so nothing changes.
    """
    outer, threads = _thread.cores, torch.get_num_threads()
    _thread.cores = outer or threads
    limit_threads(1)
    try:
        yield
    finally:
        limit_threads(threads)
        _thread.cores = outer


@contextmanager
def use_calling_thread() -> Iterator[None]:
    """Let `map_in_threads` start no thread, as work on a GPU requires.

    cuBLAS keeps a workspace on the GPU for each thread that has used it, and PyTorch's
    first call of CUDA's linear algebra fails if two threads make it at once.
    """
    outer, _thread.may_start_workers = _thread.may_start_workers, False
    try:
        yield
    finally:
        _thread.may_start_workers = outer


@contextmanager
def one_thread_if_forked(parent_id: int) -> Iterator[None]:
    """Compute in a single thread unless this is the process with that ID.

    A forked process would wait forever for the threads of its parent's OpenMP pool.
    """
    if os.getpid() == parent_id:
        yield
        return
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def _set_up_worker(num_threads: int, is_grad_enabled: bool) -> None:
    """Give a new thread its share of PyTorch's threads, and the caller's grad mode."""
    torch.set_grad_enabled(is_grad_enabled)
    torch.get_num_threads()  # a thread's first call would overwrite the limits
    limit_threads(num_threads)
