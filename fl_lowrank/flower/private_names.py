"""The list of all private names and locals of Flower that fl-lowrank uses.

Each entry says what the user loses if Flower renames it. An entry is checked when a run
first needs it, so a run that loses nothing gets no warning. Only the legacy API has no
entries, since it is imported as a whole, or else raises.
``tests/unit/package/test_flower_internals.py`` removes each name in turn.
"""

from enum import Enum

from flwr.app import Message

from ..errors import MissingPackageError
from .compatibility import PrivateFunction, PrivateName, missing_error, warn_missing

#: Module of ``HttpGrid``, the grid of a deployed ServerApp. It is only named here,
#: because importing it takes seconds.
HTTP_GRID_MODULE = "flwr.superlink.grid.http_grid"
#: Module of the loops in which Flower's strategies wait for nodes and for replies.
LOOP_MODULE = "flwr.serverapp.strategy.strategy_utils"


class _NeverRaised(Exception):
    """Replaces an exception class that Flower no longer has."""


class NoChunk:
    """Replaces the class of chunks if Flower no longer has it."""


_NO_TESTING = "fl_lowrank.tools.testing and the loopback engine cannot run"
_LARGE_CHUNKS = (
    "Messages keep Flower's chunks of 5 MiB, so with TLS a large message needs a link "
    "of about 3 Mbit/s"
)
_BLOCKS = "A slow upload delays the replies of other clients, as it does in Flower"
_REAL_CLOCK = "On a test grid, Flower's strategies wait for lost replies in real time"
_SMALLER_SAMPLES = (
    "A strategy that waits for its minimum of nodes may sample excluded ones, so that "
    "fewer clients train"
)
_NO_TIMEOUT = (
    "CompressedGrid does not see the timeout of a strategy's start(), so unanswered "
    "requests and their models are kept until their messages expire"
)
_NO_CONTEXT = (
    "A CompressedClient finds no Context, and so neither its node config nor its "
    "stored state, unless you pass context="
)

#: The classes and functions that are imported, as attributes of `internals`.
PRIVATE_NAMES = {
    "ArrayChunk": PrivateName(
        "flwr.app.message.arraychunk", "ArrayChunk", _LARGE_CHUNKS, fallback=NoChunk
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

#: The functions whose locals are read from the call stack.
SAMPLE_NODES = PrivateFunction(
    LOOP_MODULE,
    "sample_nodes",
    dict.fromkeys(("grid", "min_available_nodes", "sample_size"), _SMALLER_SAMPLES),
)
SEND_AND_RECEIVE = PrivateFunction(
    LOOP_MODULE,
    "send_and_receive",
    {
        "messages": _NO_TIMEOUT,
        "timeout": _NO_TIMEOUT,
        "grid": _REAL_CLOCK,
        "deadline": _REAL_CLOCK,
    },
)
CLIENT_APP_CALL = PrivateFunction(
    "flwr.clientapp",
    "ClientApp.__call__",
    dict.fromkeys(("self", "context"), _NO_CONTEXT),
)
SERVER_FIT = PrivateFunction(
    "flwr.server",
    "Server.fit",
    {"num_rounds": "The run's traffic is logged only when the strategy is released"},
)


class Private(Enum):
    """The names that only a live object can show, each with the effect of its loss."""

    APP_PROGRAMS = (
        "the programs flwr-serverapp and flwr-clientapp",
        "A deployment is treated like a simulation: messages are not coalesced, and "
        "client state may not survive a restart of its SuperNode",
    )
    ACTIVATION_TIME = (
        "NodeInfo.last_activated_at",
        "A SuperNode that restarts under the same ID is not noticed",
    )
    ARRAY_CHUNKS = "Array._chunks", _LARGE_CHUNKS
    DELIVERY = (
        "HttpGrid._runtime_client.PullObject",
        "An asynchronous run can end while a SuperNode is still receiving a message; "
        "restart that SuperNode before the next run",
    )
    HTTP_GRID = (
        f"{HTTP_GRID_MODULE}.HttpGrid",
        "The server waits for replies as Flower does: a slow upload delays other "
        "replies, and a lost reply delays the run until the timeout",
    )
    LOOP_CLOCK = f"monotonic and sleep in {LOOP_MODULE}", _REAL_CLOCK
    METADATA = (
        "Metadata._run_id, _message_id, _src_node_id and _created_at",
        "Hand-written grids and fl_lowrank.tools.testing cannot run",
    )
    MODS = (
        "ClientApp._mods",
        "The order of the mods is unknown, so messages are not coalesced and take "
        "more HTTP requests",
    )
    PULL_MESSAGES = "HttpGrid._client.PullMessages", _BLOCKS
    PULL_OBJECT = "PullObject with object_found and object_available", _BLOCKS
    PULLED_LISTS = "messages_list and message_object_trees", _BLOCKS
    RECORD_DICTIONARY = (
        "ArrayRecord._data",
        "Replies are decompressed before they are read, which takes more RAM",
    )
    RETRY_INVOKER = (
        "HttpGrid._retry_invoker with invoke and max_tries",
        "An internal error of the SuperLink (HTTP 500) ends the run",
    )
    RUNTIME_CLIENT = "HttpGrid._runtime_client", _BLOCKS
    SIMULATED_NODES = (
        "InMemoryGrid.state.nodes",
        "Every node of a large simulation registers, which delays the first round",
    )

    def warn(self) -> None:
        """Log once that Flower lacks this name."""
        warn_missing(*self.value)

    def create_error(self) -> MissingPackageError:
        """Return the error for a name that has no fallback."""
        return missing_error(*self.value)
