"""Our records in Flower's Context, and the automatic choice of a storage backend."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from io import BytesIO
from typing import Any, Literal

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, RecordDict

from fl_lowrank.errors import SettingError, WireError
from fl_lowrank.flower.internals import is_deployed
from fl_lowrank.parsing.names import normalize_name
from fl_lowrank.parsing.values import is_none, parse_path

from . import lazy_types
from .base import NODE_KEY, VARIABLE, Home, Slot, StateKind
from .cluster import advise_shared_folder, check_shared, is_on_cluster
from .file import FileHome, NodeFileHome
from .node_config import list_values
from .simulation_folder import SCRATCH

#: Simulated clients store their state in files for models above this size, because
#: Flower keeps all Contexts in one process and copies one with every message.
LARGE_BYTES = 1_000_000
_NAME_KEY = "fl-lowrank-name"
STATE_KEY = "fl-lowrank"
REFERENCE_KEY = "fl-lowrank-reference"
#: Keys in ``context.state``, by the part that is stored there.
_KEYS: dict[StateKind, str] = {
    "memory": STATE_KEY,
    "reference": REFERENCE_KEY,
    "own-model": "fl-lowrank-own-model",
    "moments": "fl-lowrank-moments",
    "own-moments": "fl-lowrank-own-moments",
    "omitted-bits": "fl-lowrank-omitted-bits",
}
#: The state from which the mods' records are hidden at present, and those records.
_hidden = ContextVar[tuple[RecordDict | None, dict[str, Any]]]("_hidden")
_STYPE = "fl-lowrank-memory/1"


def home_of(memory: Home | str | None) -> Home | Literal["auto"]:
    """Parse ``memory=``: a backend, the folder of a `FileHome`, or "auto"."""
    if isinstance(memory, Home):
        return memory
    if is_none(memory) or normalize_name(str(memory)) == "auto":
        return "auto"
    return FileHome(str(memory))


def choose(
    home: Home | Literal["auto"], context: Context, fid: bytes, model_bytes: int
) -> Home:
    """Select the storage backend for a client's state in one run.

    The app's choice takes precedence, followed by the folder in the node config, and
    then the folder in the environment. Without any of these, a deployed client stores
    files in the user's state folder (see `FileHome`). A simulated client stores files
    in a temporary folder if the model is larger than 1 MB, or if its Context already
    holds the state of another run; otherwise it uses the Context. The model size is
    constant within a run, so the state never moves between backends. On a Ray cluster
    of several machines, the Context replaces the temporary folder, and any other folder
    must be shared by all machines.

    Parameters
    ----------
    home : Home or "auto"
        The backend that the app has chosen.
    context : Context
        The client's Context. Only its node config is consulted, which the node's
        operator sets. The run config is ignored, because it comes from the server.
    fid : bytes
        Id of the run.
    model_bytes : int
        Total size of the arrays to compress.
    """
    if home == "auto":
        value, *_ = *list_values(context.node_config, NODE_KEY), ""
        if folder := parse_path(str(value)):
            home = NodeFileHome(folder, f"{NODE_KEY} in the node config")
        elif folder := parse_path(os.environ.get(VARIABLE)):
            home = NodeFileHome(folder)
    if is_on_cluster():
        return _choose_on_cluster(home, context, fid)
    if home != "auto":
        return home
    if is_deployed():
        return NodeFileHome()
    if model_bytes > LARGE_BYTES:
        return NodeFileHome(SCRATCH.folder(fid), durable=False)
    if ContextHome.has_room(context, fid):
        return ContextHome()
    return NodeFileHome(SCRATCH.folder(fid) / _name_of(context), durable=False)


def _choose_on_cluster(
    home: Home | Literal["auto"], context: Context, fid: bytes
) -> Home:
    """Select a backend that all machines can reach, or raise `SettingError`."""
    if isinstance(home, FileHome):
        if fid in _list_stored_runs(context):
            return ContextHome()  # the client began on a machine with no folder set
        check_shared(home, context, fid)
    if home != "auto":
        return home
    check_shared(None, context, fid)
    if not ContextHome.has_room(context, fid):
        msg = (
            "memory: expected room for this run in Flower's Context, found the state "
            f"of another run; {advise_shared_folder()}"
        )
        raise SettingError(msg)
    return ContextHome()


def _list_stored_runs(context: Context) -> Iterator[bytes]:
    states = (load_from_context(context, k, with_body=False) for k in _KEYS.values())
    return (state.run_id for state in states if state is not None)


def _name_of(context: Context) -> str:
    """Return a random name that is stored in the Context, for use as a folder name."""
    new = ConfigRecord({"name": secrets.token_hex(8)})
    return str(context.state.config_records.setdefault(_NAME_KEY, new)["name"])


class ContextHome(Home):
    """Store client state in Flower's ``context.state``.

    All keys start with ``fl-lowrank``. Flower passes the Context to the client with
    every message, and stores it again after the reply was sent. A client that crashes
    in between therefore forgets its last update, and a restarted SuperNode loses all
    state; the protocol detects both cases. If a simulation serves two requests
    concurrently, each gets a copy of the Context, and the copy of the last request to
    finish is kept.

    A Context holds the state of only one run. Further interleaved runs need a
    `FileHome`.

    A SuperNode discards a Context that takes too long to save, together with the app's
    own state. A deployed client therefore warns if the model is larger than 50 MB.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from fl_lowrank.clients import CompressionMod, ContextHome
    >>> app = ClientApp(mods=[CompressionMod(memory=ContextHome())])
    """

    @staticmethod
    def has_room(context: Context, fid: bytes) -> bool:
        """Return whether the Context is free of other runs' state."""
        return all(run_id == fid for run_id in _list_stored_runs(context))

    def peek(self, context: Context, fid: bytes) -> lazy_types.ClientState | None:
        """Return the protocol state, reading only the header."""
        del fid
        return load_from_context(context, with_body=False)

    @contextmanager
    def open(
        self, context: Context, fid: bytes, part: StateKind = "memory"
    ) -> Iterator[Slot]:
        """Open the state in the Context, regardless of which run it belongs to."""
        del fid
        key = _KEYS[part]
        yield _ContextSlot(load_from_context(context, key), context, key)


@dataclass
class _ContextSlot(Slot):
    memory: "lazy_types.ClientState | None"  # noqa: UP037 - see `Slot`
    context: Context
    key: str

    def save(self, client_state: lazy_types.ClientState) -> None:
        from . import state_format  # imports PyTorch

        data = b"".join(state_format.serialize_state(client_state, has_checksum=False))
        array = Array(dtype="uint8", shape=(len(data),), stype=_STYPE, data=data)
        self.context.state[self.key] = ArrayRecord({"memory": array})


def load_from_context(
    context: Context, key: str = STATE_KEY, *, with_body: bool = True
) -> lazy_types.ClientState | None:
    """Return the state that a `ContextHome` stored in the Context, or None.

    ``with_body=False`` omits the tensors.

    Raises
    ------
    WireError
        If the key holds other data.
    """
    from . import state_format  # imports PyTorch

    record = context.state.get(key)
    if record is None:
        return None
    array = record.get("memory") if isinstance(record, ArrayRecord) else None
    if array is None or array.stype != _STYPE:
        msg = (
            f"expected the state of CompressionMod in context.state[{key!r}], found "
            "other data; use another key for your own state"
        )
        raise WireError(msg)
    file = BytesIO(array.data)
    head = state_format.read_header(file)
    return (
        state_format.read_body(head, file, has_checksum=False)
        if with_body
        else head.client_state
    )


@contextmanager
def hide_own_records(context: Context) -> Iterator[None]:
    """Take the mods' records out of a client's state, while code of the app runs.

    Apps take an empty state for their first call, as they may with plain Flower.
    """
    if not isinstance(getattr(context, "state", None), RecordDict):  # in a unit test
        yield
        return
    records = _pop_own_records(context.state)
    token = _hidden.set((context.state, records))
    try:
        yield
    finally:
        _hidden.reset(token)
        context.state.update(records)


@contextmanager
def show_own_records(context: Context) -> Iterator[None]:
    """Put hidden records back for a while, since one of our mods may call another."""
    state, records = _hidden.get((None, {}))
    if state is None or state is not getattr(context, "state", None):
        yield
        return
    context.state.update(records)
    records.clear()
    token = _hidden.set((None, {}))
    try:
        yield
    finally:
        _hidden.reset(token)
        records.update(_pop_own_records(context.state))


def _pop_own_records(state: RecordDict) -> dict[str, Any]:
    keys = [key for key in state if key.startswith(STATE_KEY)]
    return {key: state.pop(key) for key in keys}
