"""Client state in a simulation on several machines.

Ray sends each message to any free worker, so a client's state must be reachable from
all machines. Flower's Context is sent with the message. A folder must be shared, which
a marker file verifies.
"""

import secrets
import sys
from contextlib import suppress
from functools import cache
from typing import cast

from flwr.app import ConfigRecord, Context

from fl_lowrank.errors import SettingError

from .base import VARIABLE, client_key
from .cleanup import STATE
from .file import FileHome

#: Key in ``context.state`` of the client's folder and marker file, by run.
_MARKERS_KEY = "fl-lowrank-markers"


def advise_shared_folder(home: FileHome | None = None) -> str:
    """Return the advice to share a folder, with the setting that selects it."""
    setting = VARIABLE if home is None else home._setting
    return f"set {setting} to a folder that all machines of the Ray cluster share"


def is_on_cluster() -> bool:
    """Return whether this process belongs to a Ray cluster of several nodes."""
    ray = sys.modules.get("ray")  # Ray is optional, and its workers have imported it
    return ray is not None and ray.is_initialized() and _count_ray_nodes() > 1


@cache  # Flower creates its workers once, so nodes that join later get no clients
def _count_ray_nodes() -> int:
    return len(sys.modules["ray"].nodes())


def check_shared(home: FileHome | None, context: Context, fid: bytes) -> None:
    """Check that the folder in which a client began a run is this machine's folder.

    The first call creates a marker file, and records its name in the Context. ``home``
    is None if no folder is set on this machine.

    Raises
    ------
    SettingError
        If the client has a marker that this machine's folder does not hold.
    """
    markers = context.state.config_records.get(_MARKERS_KEY, ConfigRecord())
    if fid.hex() in markers:
        first_folder, name = cast(list[str], markers[fid.hex()])
        if home is None or not home.path(context, fid).with_name(name).exists():
            found = "no folder set" if home is None else f"none in {home.folder}"
            msg = (
                f"memory: expected the state of {client_key(context)} that another "
                f"worker saved in {first_folder}, found {found} on this machine; "
                f"{advise_shared_folder(home)}, or unset it to keep the state in "
                "Flower's Context"
            )
            raise SettingError(msg)
    elif home is not None:
        home.peek(context, fid)  # creates the client's folder, or raises an error
        name = f"{fid.hex()}-marker-{secrets.token_hex(8)}{STATE}"
        with suppress(OSError):  # saving the state reports a full disk
            home.path(context, fid).with_name(name).touch(mode=0o600)
            markers[fid.hex()] = [str(home.folder), name]
            context.state[_MARKERS_KEY] = markers
