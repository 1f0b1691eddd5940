"""Worker processes for parallel runs."""

import multiprocessing
import os
import tempfile
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # not on every platform
    from multiprocessing.context import ForkServerContext, SpawnContext

#: A Unix socket's path may have 103 bytes, of which the fork server needs 32.
_LONGEST_TEMPORARY_FOLDER = 71


def process_context(*modules: str) -> ForkServerContext | SpawnContext:
    """Return a multiprocessing context that preloads modules once for all workers.

    Where ``forkserver`` cannot run, each worker imports them itself. The calling
    process is never forked, because PyTorch's threads do not survive a fork.
    """
    is_too_long = len(os.fsencode(tempfile.gettempdir())) > _LONGEST_TEMPORARY_FOLDER
    if is_too_long or "forkserver" not in multiprocessing.get_all_start_methods():
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(modules))
    return context


def exit_with_parent() -> None:
    """End this worker if its command is killed, whose locks then no longer hold."""
    parent = multiprocessing.parent_process()

    def watch() -> None:
        if parent is not None:
            parent.join()
            os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
