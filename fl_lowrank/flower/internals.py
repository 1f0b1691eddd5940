"""Uses the private names of Flower, each with a fallback or an error.

`private_names` lists them. Classes and functions are imported on first use, so a
missing name affects only the modules that need it. To add one, list it there, in
``__all__`` and under ``TYPE_CHECKING``.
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
from .compatibility import PrivateFunction
from .private_names import (
    CLIENT_APP_CALL,
    HTTP_GRID_MODULE,
    PRIVATE_NAMES,
    SERVER_FIT,
    NoChunk,
    Private,
)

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
    "MAX_TTL",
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
    "find_call",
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
    "read_num_rounds",
    "retry_invoker",
    "running_context",
    "running_mods",
    "set_metadata",
]


#: The attribute in which an Array caches its chunks, as pairs of object ID and chunk.
_CHUNK_CACHE = "_chunks"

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
#: Thirty years, in seconds. Flower rejects a message that expires after the year 9999.
MAX_TTL = 1e9


class ErrorCode:
    """The codes of Flower's error replies, and one for a request without a reply."""

    UNKNOWN = 0
    LOAD_CLIENT_APP_EXCEPTION = 1
    CLIENT_APP_RAISED_EXCEPTION = 2
    #: Only fl-lowrank creates this error; Flower leaves the number unused.
    MESSAGE_UNAVAILABLE = 3
    NODE_UNAVAILABLE = 5
    MOD_FAILED_PRECONDITION = 6


#: The programs that a SuperLink and a SuperNode start for an app.
_APP_PROGRAMS = ("flwr-serverapp", "flwr-clientapp")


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
            raise Private.METADATA.create_error()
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
    if PRIVATE_NAMES["ArrayChunk"].load() is NoChunk:
        return False
    try:
        probe = copy_with_chunks(Array("uint8", (2,), NUMPY, b"ab"), 1)
        if [bytes(vars(x)["data"]) for x in probe.children.values()] == [b"a", b"b"]:
            return True
    except AttributeError, KeyError, TypeError, ValueError:
        pass  # the cache or the chunks have another form
    Private.ARRAY_CHUNKS.warn()
    return False


def simulated_node_ids(grid: object) -> list[int]:
    """Return the node IDs of Flower's simulation runtime, in the order of creation.

    The list is empty for other grids, and if Flower stores its nodes differently.
    """
    if type(grid).__name__ != "InMemoryGrid":
        return []
    nodes = getattr(getattr(grid, "state", None), "nodes", None)
    if not isinstance(nodes, dict):
        Private.SIMULATED_NODES.warn()
        return []
    return list(nodes)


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
    if programs and not programs.issuperset(_APP_PROGRAMS):
        Private.APP_PROGRAMS.warn()


def is_http_grid_method(grid: object, name: str) -> bool:
    """Return whether the grid's method ``name`` is the one of Flower's ``HttpGrid``.

    Warns if a deployed ServerApp has a grid from Flower that is not known here.
    """
    method = getattr(grid, name, None)
    module, qualname = (getattr(method, a, "") for a in ("__module__", "__qualname__"))
    if (module, qualname) == (HTTP_GRID_MODULE, f"HttpGrid.{name}"):
        return True
    if str(module).startswith("flwr.") and is_deployed():
        Private.HTTP_GRID.warn()
    return False


def retry_invoker(grid: object) -> Any:
    """Return the object that retries a deployed grid's requests, or None."""
    invoker = getattr(grid, "_retry_invoker", None)
    if hasattr(type(invoker), "invoke") and hasattr(invoker, "max_tries"):
        return invoker
    if is_http_grid_method(grid, "get_node_ids"):
        Private.RETRY_INVOKER.warn()
    return None


def activation_times(grid: Any) -> dict[int, str]:
    """Return when each connected node was last started, by node ID."""
    nodes = list(grid.get_nodes())
    if not all(hasattr(node, "last_activated_at") for node in nodes):
        Private.ACTIVATION_TIME.warn()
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
        Private.DELIVERY.warn()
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


def find_call(function: PrivateFunction) -> FrameType | None:
    """Return the innermost call of a function of Flower; warn of what it lacks."""
    for frame in calling_frames():
        is_named = frame.f_code.co_name == function.name
        if is_named and frame.f_globals.get("__name__") == function.module:
            function.list_missing(frame.f_code)
            return frame
    function.check()
    return None


def read_num_rounds() -> object:
    """Return that argument of the running ``fit`` of a legacy Server, or None."""
    for frame in calling_frames():
        if frame.f_code.co_name == "fit" and "num_rounds" in frame.f_code.co_varnames:
            return frame.f_locals.get("num_rounds")
    SERVER_FIT.check()
    return None


def running_context() -> Context | None:
    """Return the Context of the running ClientApp; see `calling_frames`."""
    CLIENT_APP_CALL.check()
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
        Private.MODS.warn()
    return getattr(app, "_mods", ())
