"""Keep the simulated clients' state beside a checkpoint, so that a resume finds it."""

import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from fl_lowrank.clients.storage.cleanup import FOLDER, MEMORY
from fl_lowrank.defaults import AUTO
from fl_lowrank.parsing.values import parse_path
from fl_lowrank.runtime.files import STATE_FOLDER_VARIABLE
from fl_lowrank.strategies.reporting.formatting import format_size

from ..config import Settings
from ..settings.environment import set_variable

STATE_FOLDER = "client-state"
#: A larger state is deleted when its run is complete.
MAX_KEPT_BYTES = 10**9
#: A client's state takes about 3.3 models, and 4.9 with importance weights.
_MODELS_PER_CLIENT = 5


def find_state_folder() -> Path | None:
    """Return the folder for client state that the environment names, if any."""
    return parse_path(os.environ.get(STATE_FOLDER_VARIABLE))


def estimate_state_bytes(num_clients: int, model_bytes: int) -> int:
    """Return the most disk space that the clients' state takes."""
    return _MODELS_PER_CLIENT * num_clients * model_bytes


@contextmanager
def keep_client_state(
    folder: Path, num_clients: int, model_bytes: int, announce: Callable[[str], None]
) -> Iterator[None]:
    """Let the block's clients use a folder, and delete a large one if all goes well."""
    estimate = estimate_state_bytes(num_clients, model_bytes)
    text = f"Clients keep their state in {folder}: up to about {format_size(estimate)}"
    if estimate > MAX_KEPT_BYTES:
        text += f". Over {format_size(MAX_KEPT_BYTES)}, it is deleted when the run ends"
    announce(f"{text}.")
    for client in folder.glob(f"*{FOLDER}"):
        os.utime(client)  # after 30 days, other clients would remove it as abandoned
    with set_variable(STATE_FOLDER_VARIABLE, str(folder)):
        yield
    # Clients share equal references through hard links.
    files = (path.stat() for path in folder.rglob("*") if path.is_file())
    size = sum(file.st_size // max(file.st_nlink, 1) for file in files)
    if size > MAX_KEPT_BYTES:
        shutil.rmtree(folder, ignore_errors=True)
        announce(f"Deleted the clients' state of {format_size(size)}.")


def count_lost_states(settings: Settings, run_id: str, clients: Iterable[str]) -> int:
    """Count the simulated clients that lack a state on which the result depends."""
    is_stateless = (
        settings.uplink == "identity()"
        and settings.downlink in (AUTO, "identity()")
        and settings.feedback in ("ef", "plain")
        and settings.moments == "reset"
    )
    if is_stateless or settings.uplink == "none":
        return 0
    folder = find_state_folder()
    return sum(
        folder is None
        or not any((folder / f"{key}{FOLDER}").glob(f"{run_id}*{MEMORY}"))
        for key in clients
    )
