"""Give the server room for every client's reference, and announce the disk space."""

import math
import shutil
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from fl_lowrank.downlink.store import MAX_BYTES_VARIABLE, ReferenceStore
from fl_lowrank.runtime.system import user_temp_folder
from fl_lowrank.strategies.reporting.formatting import format_size

from ..experiments import Run
from ..settings.environment import set_variable
from ..settings.sources import is_source
from ..storage.client_state import estimate_state_bytes

#: The references of all runs may take this fraction of the free disk space.
_FREE_FRACTION = 0.25
_MIN_ANNOUNCED_BYTES = 10**9


def make_room_for_references(
    runs: Sequence[Run],
    model_bytes: int,
    root: Path,
    num_parallel: int,
    announce: Callable[[str], None],
) -> AbstractContextManager[None]:
    """Raise the limit on references for the runs of a block, unless the user has one.

    A client without a reference is sent a whole model, so the library's limit would
    lower the savings of a large task.
    """
    runs = [x for x in runs if x.settings.uplink != "none"]
    runs = [x for x in runs if not x.settings.decentralised]
    if not runs:
        return nullcontext()
    num_parallel = min(num_parallel, len(runs))
    needed = model_bytes * max(map(_count_references, runs))
    # A checkpoint has a second copy, beside the one in the server's temporary file.
    copies = num_parallel + any(run.settings.checkpoint for run in runs)
    store = ReferenceStore()
    limit = store.max_bytes
    if needed > limit and not store.has_user_limit:
        folders = root, user_temp_folder("fl-lowrank").parent
        free = min(shutil.disk_usage(folder).free for folder in folders)
        limit = max(min(needed, int(_FREE_FRACTION * free / copies)), limit)

    references = copies * min(needed, limit)
    num_clients = max(run.num_clients for run in runs)
    state = num_parallel * estimate_state_bytes(num_clients, model_bytes)
    if state + references > _MIN_ANNOUNCED_BYTES:
        announce(
            f"Training needs up to about {format_size(state + references)} of disk "
            f"space: {format_size(state)} for the clients' state, and "
            f"{format_size(references)} for the server's references."
        )
    if limit == store.max_bytes:
        return nullcontext()
    return set_variable(MAX_BYTES_VARIABLE, str(limit))


def _count_references(run: Run) -> int:
    """Return the most references that a run's server stores at a time."""
    settings = run.settings
    if settings.sends_whole_models:
        return 0
    fraction = max(settings.fraction_train, settings.fraction_evaluate)
    num_held, num_new = run.num_clients, math.ceil(fraction * run.num_clients)
    chooses_clients = settings.strategy == "fedbuff" or is_source(settings.strategy)
    if settings.fraction_train == 1 and not (chooses_clients or any(settings.limits)):
        num_held = num_new = 1  # all clients hold the same reference
    return num_held + num_new + 1  # the last one is the initial model
