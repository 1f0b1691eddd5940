"""The private names of Flower that fl-lowrank uses, each with a fallback or an error.

Classes and functions are listed in `PRIVATE_NAMES` and imported on first use, so a
missing name affects only the modules that need it. To add a name, list it there, in
``__all__`` and under ``TYPE_CHECKING``. Private attributes are read by the functions
below, by `arriving` and by `lazy_record`.
``tests/test_flower_internals.py`` removes each name in turn.
"""

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from functools import cache
from importlib.metadata import distributions
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

from flwr.app import Array, Context, Message, RecordDict
from flwr.clientapp import ClientApp

from ..errors import log
from .compatibility import PrivateName, missing_error, warn_missing

if TYPE_CHECKING:
    from flwr.app.message.arraychunk import ArrayChunk
    from flwr.app.message.message import make_message
    from flwr.common.serde import message_from_proto, message_to_proto
    from flwr.proto.message_pb2 import Message as ProtoMessage
    from flwr.proto.node_pb2 import NodeInfo
    from flwr.serverapp.exception import InconsistentMessageReplies
    from flwr.supercore.run import Run
    from flwr.supercore.task_identity import TaskIdentity

__all__ = [
    "HTTP_GRID_MODULE",
    "NUMPY",
    "SUPERLINK_NODE_ID",
    "SYSTEM_MESSAGE_TYPE",
    "ArrayChunk",
    "ClientAppCallable",
    "ErrorCode",
    "InconsistentMessageReplies",
    "Mod",
    "NodeInfo",
    "ProtoMessage",
    "Run",
    "TaskIdentity",
    "activation_times",
    "calling_frames",
    "can_set_chunks",
    "copy_with_chunks",
    "is_deployed",
    "is_http_grid_method",
    "is_secure_aggregation",
    "is_undelivered",
    "log",
    "make_message",
    "message_from_proto",
    "message_to_proto",
    "owner_of",
    "read_largest_chunk",
    "retry_invoker",
    "running_context",
    "running_mods",
    "set_metadata",
]


class _NeverRaised(Exception):
    """Replaces an exception class that Flower no longer has."""


class _NoChunk:
    """Replaces the class of chunks if Flower no longer has it."""


_NO_TESTING = "fl_lowrank.tools.testing and the loopback engine cannot run"
_LARGE_CHUNKS = (
    "Messages keep Flower's chunks of 5 MiB, so with TLS a large message needs a link "
    "of about 3 Mbit/s"
)
#: The attribute in which an Array caches its chunks, as pairs of object ID and chunk.
_CHUNK_CACHE = "_chunks"

PRIVATE_NAMES = {
    "ArrayChunk": PrivateName(
        "flwr.app.message.arraychunk", "ArrayChunk", _LARGE_CHUNKS, fallback=_NoChunk
    ),
    "make_message": PrivateName(
        "flwr.app.message.message",
        "make_message",
        "Error replies are built with the constructor of Message instead",
        fallback=Message,
    ),
    "InconsistentMessageReplies": PrivateName(
        "flwr.serverapp.exception",
        "InconsistentMessageReplies",
        "A reply without a model can end the run, as it does without compression",
        fallback=_NeverRaised,
    ),
    "message_from_proto": PrivateName(
        "flwr.common.serde", "message_from_proto", _NO_TESTING
    ),
    "message_to_proto": PrivateName(
        "flwr.common.serde", "message_to_proto", _NO_TESTING
    ),
    "ProtoMessage": PrivateName("flwr.proto.message_pb2", "Message", _NO_TESTING),
    "NodeInfo": PrivateName("flwr.proto.node_pb2", "NodeInfo", _NO_TESTING),
    "Run": PrivateName(
        "flwr.supercore.run", "Run", _NO_TESTING, members=("create_empty",)
    ),
    "TaskIdentity": PrivateName(
        "flwr.supercore.task_identity", "TaskIdentity", _NO_TESTING
    ),
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        """Import one of `PRIVATE_NAMES` on first use."""
        if name not in PRIVATE_NAMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return PRIVATE_NAMES[name].load()


#: The next mod or the app itself, which a mod calls with the message.
type ClientAppCallable = Callable[[Message, Context], Message]
type Mod = Callable[[Message, Context, ClientAppCallable], Message]

# The following values are part of Flower's wire protocol, so they outlive the private
# names under which Flower defines them.

#: The ``stype`` of Flower's own arrays.
NUMPY = "numpy.ndarray"
SUPERLINK_NODE_ID = 1
SYSTEM_MESSAGE_TYPE = "system"


class ErrorCode:
    """The codes of Flower's error replies, and one for a request without a reply."""

    UNKNOWN = 0
    LOAD_CLIENT_APP_EXCEPTION = 1
    CLIENT_APP_RAISED_EXCEPTION = 2
    #: Only fl-lowrank creates this error; Flower leaves the number unused.
    MESSAGE_UNAVAILABLE = 3
    NODE_UNAVAILABLE = 5
    MOD_FAILED_PRECONDITION = 6
    INVALID_FAB = 7


#: Module of ``HttpGrid``, the grid of a deployed ServerApp. It is only named here,
#: because importing it takes seconds.
HTTP_GRID_MODULE = "flwr.superlink.grid.http_grid"

#: The programs that a SuperLink and a SuperNode start for an app.
_APP_PROGRAMS = ("flwr-serverapp", "flwr-clientapp")

_NO_DELIVERY_WAIT = (
    "An asynchronous run can end while a SuperNode is still receiving a message; "
    "restart that SuperNode before the next run"
)


def is_secure_aggregation(content: RecordDict) -> bool:
    """Return whether a message belongs to a secure aggregation, of any Flower."""
    return any(key.startswith("secagg") for key in content)


def count_array_bytes(message: Message) -> int:
    """Return the serialized size of a message's arrays, which a byte limit covers."""
    records = message.content.array_records.values() if message.has_content() else ()
    return sum(len(array.data) for record in records for array in record.values())


def set_metadata(message: Message, **fields: object) -> None:
    """Set read-only metadata, as Flower's grids do when they send a message.

    Raises
    ------
    MissingPackageError
        If Flower stores a field under another name.
    """
    stored = vars(message.metadata)
    for name, value in fields.items():
        if f"_{name}" not in stored:
            effect = "Hand-written grids and fl_lowrank.tools.testing cannot run"
            raise missing_error(f"Metadata._{name}", effect)
        stored[f"_{name}"] = value


class _Chunks(list[tuple[str, Any]]):
    """The chunks of some bytes, in the form of an Array's cache."""

    def __init__(self, data: bytes, size: int) -> None:
        self.data, self.size = data, size
        create_chunk, view = PRIVATE_NAMES["ArrayChunk"].load(), memoryview(data)
        chunks = (create_chunk(view[i : i + size]) for i in range(0, len(data), size))
        super().__init__((chunk.object_id, chunk) for chunk in chunks)

    def __reduce__(self) -> tuple[Any, ...]:
        """Let an outer mod copy or pickle a reply, which a memoryview would prevent."""
        return _Chunks, (self.data, self.size)


def copy_with_chunks(array: Array, size: int) -> Array:
    """Return an Array on the same bytes, which Flower sends in chunks of ``size``.

    Call this only if `can_set_chunks`.
    """
    other = copy(array)
    other.data = array.data  # which resets the object ID
    vars(other)[_CHUNK_CACHE] = _Chunks(array.data, size)
    return other


def read_largest_chunk(array: Array) -> int:
    """Return the chunk size of an array from `copy_with_chunks`, or else its size."""
    chunks = vars(array).get(_CHUNK_CACHE)
    return chunks.size if isinstance(chunks, _Chunks) else len(array.data)


def can_set_chunks() -> bool:
    """Return whether Flower sends the chunks of `copy_with_chunks`; if not, warn."""
    if PRIVATE_NAMES["ArrayChunk"].load() is _NoChunk:
        return False
    try:
        probe = copy_with_chunks(Array("uint8", (2,), NUMPY, b"ab"), 1)
        if [bytes(vars(x)["data"]) for x in probe.children.values()] == [b"a", b"b"]:
            return True
    except AttributeError, KeyError, TypeError, ValueError:
        pass  # the cache or the chunks have another form
    warn_missing(f"Array.{_CHUNK_CACHE}", _LARGE_CHUNKS)
    return False


def simulated_node_ids(grid: object) -> list[int]:
    """Return the node IDs of Flower's simulation runtime, in the order of creation.

    The list is empty for other grids, and if Flower stores its nodes differently.
    """
    if type(grid).__name__ != "InMemoryGrid":
        return []
    nodes = getattr(getattr(grid, "state", None), "nodes", None)
    return list(nodes) if isinstance(nodes, dict) else []


def is_deployed() -> bool:
    """Return whether this process serves a SuperLink or SuperNode, not a simulation.

    A deployment is recognized by the program's name; simulations call apps in a Ray
    worker or in their own process. The node config is no indicator, because a deployed
    node may have a ``partition-id``, and a simulated node has nothing else.
    """
    if Path(sys.argv[0]).stem in _APP_PROGRAMS:
        return True
    _check_app_programs()
    return False


@cache
def _check_app_programs() -> None:
    """Warn if Flower has renamed the programs by which a deployment is recognized."""
    packages = (*distributions(name="flwr"), *distributions(name="flwr-nightly"))
    programs = {name for package in packages for name in package.entry_points.names}
    missing = [name for name in _APP_PROGRAMS if name not in programs]
    if programs and missing:
        effect = (
            "A deployment is treated like a simulation: messages are not coalesced, "
            "and client state may not survive a restart of its SuperNode"
        )
        warn_missing(f"the program {missing[0]}", effect)


def is_http_grid_method(grid: object, name: str) -> bool:
    """Return whether the grid's method ``name`` is the one of Flower's ``HttpGrid``.

    Warns if a deployed ServerApp has a grid from Flower that is not known here.
    """
    method = getattr(grid, name, None)
    module, qualname = (getattr(method, a, "") for a in ("__module__", "__qualname__"))
    if (module, qualname) == (HTTP_GRID_MODULE, f"HttpGrid.{name}"):
        return True
    if str(module).startswith("flwr.") and is_deployed():
        effect = (
            "The server waits for replies as Flower does: a slow upload delays other "
            "replies, and a lost reply delays the run until the timeout"
        )
        warn_missing(f"{HTTP_GRID_MODULE}.HttpGrid", effect)
    return False


def retry_invoker(grid: object) -> Any:
    """Return the object that retries a deployed grid's requests, or None."""
    invoker = getattr(grid, "_retry_invoker", None)
    if hasattr(type(invoker), "invoke") and hasattr(invoker, "max_tries"):
        return invoker
    if is_http_grid_method(grid, "get_node_ids"):
        effect = "An internal error of the SuperLink (HTTP 500) ends the run"
        warn_missing("HttpGrid._retry_invoker with invoke and max_tries", effect)
    return None


def activation_times(grid: Any) -> dict[int, str]:
    """Return when each connected node was last started, by node ID."""
    nodes = list(grid.get_nodes())
    if not all(hasattr(node, "last_activated_at") for node in nodes):
        effect = "A SuperNode that restarts under the same ID is not noticed"
        warn_missing("NodeInfo.last_activated_at", effect)
    return {node.node_id: getattr(node, "last_activated_at", "") for node in nodes}


def is_undelivered(grid: Any, message_id: str) -> bool:
    """Return whether a SuperNode has yet to receive all of a deployed grid's message.

    The SuperLink deletes a message's objects when the SuperNode confirms receipt.
    """
    try:
        from flwr.proto.message_pb2 import PullObjectRequest

        run_id = grid.run.run_id
        request = PullObjectRequest(node=grid.node, run_id=run_id, object_id=message_id)
        return bool(grid._runtime_client.PullObject(request).object_found)
    except ImportError, AttributeError:
        warn_missing("HttpGrid._runtime_client.PullObject", _NO_DELIVERY_WAIT)
        return False


def calling_frames() -> Iterator[FrameType]:
    """Yield the frames of this thread's call stack, innermost first.

    Flower passes a mod only the next callable, and a legacy client not even its
    Context, so the stack is the only way to find the running ClientApp. The app may be
    missing there, as in a thread of its own. Every caller must then still be correct.
    """
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def owner_of(frame: FrameType) -> object:
    """Return the object whose method a frame runs; None for a function."""
    is_method = frame.f_code.co_varnames[:1] == ("self",)
    return frame.f_locals.get("self") if is_method else None


def running_context() -> Context | None:
    """Return the Context of the running ClientApp; see `calling_frames`."""
    for frame in calling_frames():
        if isinstance(owner_of(frame), ClientApp):
            context = frame.f_locals.get("context")
            return context if isinstance(context, Context) else None
    return None


def running_mods() -> Sequence[Mod]:
    """Return the mods of the running ClientApp, outermost first; see `calling_frames`.

    Without them, messages are merely not coalesced.
    """
    apps = map(owner_of, calling_frames())
    app = next((app for app in apps if isinstance(app, ClientApp)), None)
    if app is not None and not hasattr(app, "_mods"):
        effect = (
            "The order of the mods is unknown, so messages are not coalesced and take "
            "more HTTP requests"
        )
        warn_missing("ClientApp._mods", effect)
    return getattr(app, "_mods", ())
