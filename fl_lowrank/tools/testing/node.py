"""One simulated node: its Context, and a call of its ClientApp that may crash."""

import copy
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from uuid import UUID

from flwr.app import Context, Error, Message, RecordDict, UserConfig, UserConfigValue
from flwr.clientapp import ClientApp

from ...flower.internals import ErrorCode
from ...runtime.default_device import device_of_app
from .faults import Fault
from .process import in_new_process, make_picklable
from .records import EventKind
from .transport import acting_as_client

type NodeConfig = Mapping[str, UserConfigValue]

logger = logging.getLogger(__name__)


def make_contexts(
    run_id: int,
    node_ids: Sequence[int],
    node_configs: Sequence[NodeConfig],
    run_config: UserConfig,
) -> dict[int, Context]:
    """Return a new Context for each node, with its partition in the node config."""
    if len(node_configs) != len(node_ids):
        raise ValueError(
            "LoopbackGrid: expected node_configs to hold one mapping for each of "
            f"{len(node_ids)} nodes, found {len(node_configs)}"
        )
    return {
        node_id: Context(
            run_id,
            node_id,
            {"partition-id": i, "num-partitions": len(node_ids), **node_configs[i]},
            RecordDict(),
            dict(run_config),
        )
        for i, node_id in enumerate(node_ids)
    }


def call_client(
    app: ClientApp,
    contexts: dict[int, Context],
    request: Message,
    fault: Fault,
    note: Callable[[EventKind], None],
    *,
    new_process: bool = False,
    raise_errors: bool = False,
) -> Message | None:
    """Let a node handle a request; return its reply, or None if the client crashes.

    As on a SuperNode, the app works on a copy of the Context. The copy is saved after
    the reply is sent, even if the app has raised an exception. A crashed client leaves
    the saved Context unchanged.

    Parameters
    ----------
    contexts
        The saved Context of each node ID; the node's entry is replaced.
    note
        Called with each `EventKind` that occurs.
    new_process
        Whether the app runs in a new process.
    raise_errors
        Whether an exception in the app propagates. Otherwise the exception becomes an
        error reply, as in Flower.
    """
    node_id, message_id = request.metadata.dst_node_id, request.metadata.message_id
    if fault.lose_memory:
        note(EventKind.MEMORY_LOST)
        contexts[node_id].state = RecordDict()
    context = copy.deepcopy(contexts[node_id])
    if new_process:
        call = partial(_call_app, app, request, context, make_picklable)
        found = in_new_process(call, UUID(message_id).int % 2**32)
    else:
        found = _call_app(app, request, context)
    if found is None or fault.crash == "before_save":
        note(EventKind.CRASHED_BEFORE_SAVE)
        return None
    reply, context = found
    if isinstance(reply, Exception):
        if raise_errors:
            partition = context.node_config["partition-id"]
            reply.add_note(f"raised by the client app of partition {partition}")
            raise reply
        note(EventKind.CLIENT_RAISED)
        logger.warning("client app of node %d raised", node_id, exc_info=reply)
        reason = f"{type(reply)}:<'{reply}'>"
        reply = _error_reply(request, ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason)
    elif reply.metadata.reply_to_message_id != message_id:
        raise ValueError(
            f"client app of node {node_id}: expected a reply to message {message_id}, "
            f"found reply_to_message_id={reply.metadata.reply_to_message_id!r}; "
            "make replies with Message(content, reply_to=message)"
        )
    if fault.crash == "after_reply":
        note(EventKind.CRASHED_AFTER_REPLY)
        return reply
    contexts[node_id] = context
    if not reply.has_error():
        note(EventKind.HANDLED)
    return reply


@device_of_app()  # a strategy may send messages from library code
def _call_app(
    app: ClientApp,
    request: Message,
    context: Context,
    convert_error: Callable[[Exception], Exception] = lambda error: error,
) -> tuple[Message | Exception, Context]:
    """Call the app; return its reply or exception, and the Context to save."""
    try:
        with acting_as_client(context.run_id, context.node_id):
            return app(request, context), context
    except Exception as error:
        return convert_error(error), context


def _error_reply(request: Message, code: int, reason: str) -> Message:
    return Message(error=Error(code=code, reason=reason), reply_to=request)
