"""Removes the temporary state of simulated clients when their run cannot continue.

Flower does not tell clients that a run has ended, and their processes may serve many
runs. The server of a simulation is on the same machine, so it removes their folder.
"""

import os
import shutil
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from .system import user_temp_folder

#: The functions that remove the state of each run that this process serves, by run ID.
_removals: dict[bytes, list[Callable[[], None]]] = {}


def locate_folder(run_id: bytes) -> Path:
    """Return the folder for the state of a run's simulated clients."""
    return user_temp_folder("fl-lowrank") / run_id.hex()


@lru_cache(maxsize=2)  # a worker process is not told when a run ends
def get_run_cache(run_id: bytes) -> dict[str, Any]:
    """Return what a run's clients share in this process; its server empties that."""
    del run_id
    return {}


def remove_with(run_id: bytes, *owners: object) -> None:
    """Remove a run's folder as soon as one of the owners is garbage collected.

    Owners that are None are ignored. A later call for the same run, as for a resumed
    one, replaces the owners.
    """
    removals = _removals[run_id] = list(_removals.get(run_id, ()))
    with suppress(OSError):  # a deployed server may have no temporary folder
        removals.append(partial(shutil.rmtree, locate_folder(run_id), True))
    for owner in owners:
        with suppress(TypeError):  # None, or another object without weak references
            weakref.finalize(owner, _remove, run_id, removals, os.getpid())


def call_before_removal(run_id: bytes, function: Callable[[], None]) -> None:
    """Call a function before a run's folder is removed, if this process removes it."""
    _removals.get(run_id, []).insert(0, function)


def _remove(run_id: bytes, removals: list[Callable[[], None]], pid: int) -> None:
    if _removals.get(run_id) is removals and os.getpid() == pid:  # not a forked child
        _removals.pop(run_id, None)
        for remove in removals:
            remove()
