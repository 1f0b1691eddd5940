"""Worker processes for parallel runs."""

from __future__ import annotations

import multiprocessing
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # not on every platform
    from multiprocessing.context import ForkServerContext, SpawnContext


def process_context(*modules: str) -> ForkServerContext | SpawnContext:
    """Return a multiprocessing context that preloads modules once for all workers.

    On platforms without ``forkserver``, each worker imports them itself. The calling
    process is never forked, because PyTorch's threads do not survive a fork.
    """
    if "forkserver" not in multiprocessing.get_all_start_methods():
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(modules))
    return context
