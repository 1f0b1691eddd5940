"""All private names of Flower that fl-lowrank uses, and their replacements.

Flower may rename or move them in any release. `tests/test_flower_internals.py` then
says which are gone, and only this file needs mending.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeAlias

from flwr.app import Context, Message
from flwr.app.message.message import make_message
from flwr.clientapp import ClientApp
from flwr.common.constant import SUPERLINK_NODE_ID, ErrorCode
from flwr.common.serde import message_from_proto, message_to_proto
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.message_pb2 import PullObjectRequest
from flwr.proto.node_pb2 import NodeInfo
from flwr.serverapp.exception import InconsistentMessageReplies
from flwr.supercore.constant import SYSTEM_MESSAGE_TYPE
from flwr.supercore.run import Run

from ..errors import log

try:
    from flwr.supercore.task_identity import TaskIdentity
except ModuleNotFoundError:  # until 1.37 only grids say whose message it is
    TaskIdentity = SimpleNamespace()  # type: ignore[assignment, misc]

__all__ = [
    "HTTP_LOOP",
    "HTTP_PULL",
    "NUMPY",
    "SUPERLINK_NODE_ID",
    "SYSTEM_MESSAGE_TYPE",
    "ClientAppCallable",
    "ErrorCode",
    "InconsistentMessageReplies",
    "Mod",
    "NodeInfo",
    "ProtoMessage",
    "Run",
    "TaskIdentity",
    "is_deployed",
    "is_on_its_way",
    "log",
    "make_message",
    "message_from_proto",
    "message_to_proto",
    "retry_invoker",
    "running_mods",
]

#: The next mod or the app itself, which a mod calls with the message.
ClientAppCallable: TypeAlias = Callable[[Message, Context], Message]
Mod: TypeAlias = Callable[[Message, Context, ClientAppCallable], Message]

#: Type of Flower's own arrays.
NUMPY = "numpy.ndarray"

#: Module and name of the method by which a deployed ServerApp waits for replies, from
#: 1.35 on. The module takes seconds to import, which no ClientApp should spend.
HTTP_LOOP = "flwr.superlink.grid.http_grid", "HttpGrid.send_and_receive"
#: The same of that by which it takes replies, see `arriving`.
HTTP_PULL = "flwr.superlink.grid.http_grid", "HttpGrid.pull_messages"

#: Programs that a SuperLink and a SuperNode start for an app.
_DEPLOYED = ("flwr-serverapp", "flwr-clientapp")


def is_deployed() -> bool:
    """Whether this process serves a SuperLink or a SuperNode, and not a simulation.

    Flower's programs are told by their names; simulations call apps in a worker of Ray
    or in a process of their own. The node config does not tell: a deployed node may
    have a ``partition-id``, and a simulated one has nothing else.
    """
    return Path(sys.argv[0]).stem in _DEPLOYED


def retry_invoker(grid: object) -> Any:
    """Give what makes the requests of a grid for deployments again; None for others."""
    return getattr(grid, "_retry_invoker", None)


def is_on_its_way(grid: Any, message_id: str) -> bool:
    """Whether a SuperNode has yet to receive all of a message of a deployed grid.

    The SuperLink deletes a message's objects when their receipt is confirmed.
    """
    run_id = grid.run.run_id
    request = PullObjectRequest(node=grid.node, run_id=run_id, object_id=message_id)
    return bool(grid._runtime_client.PullObject(request).object_found)


def running_mods() -> Sequence[Mod]:
    """Give the mods of the running ClientApp, outermost first; none outside of one.

    Flower tells a mod only what comes after it, so the app is looked up on the stack.
    """
    frame = inspect.currentframe()
    while frame is not None:
        app = frame.f_locals.get("self")
        if isinstance(app, ClientApp):
            return app._mods
        frame = frame.f_back
    return ()
