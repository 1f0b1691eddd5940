"""`LoopbackGrid`: the Grid that strategies use in tests."""

import random
import time
from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from threading import RLock, current_thread
from typing import Any, cast

from flwr.app import Context, Message, RecordDict, UserConfig
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from ...flower.internals import SUPERLINK_NODE_ID, Run
from .faults import Faults
from .loop_clock import LoopClock
from .network import Network
from .node import NodeConfig, make_contexts
from .transport import become_server


def synchronized[Method: Callable[..., Any]](method: Method) -> Method:
    """Admit one thread at a time, since Flower's legacy server has one per client."""

    @wraps(method)
    def locked(grid: LoopbackGrid, *args: Any, **kwargs: Any) -> Any:
        with grid._lock:
            return method(grid, *args, **kwargs)

    return cast(Method, locked)


class LoopbackGrid(Network, Grid):
    """Runs a `ClientApp` for many nodes in this process, with fault injection.

    `send_and_receive` returns the replies to the requests just sent. With `Faults` it
    also returns duplicates, and late replies from earlier exchanges of the same message
    type. A lost reply is simply missing, as after Flower's timeout. Neither the grid
    nor Flower's ``Strategy.start`` sleeps, so ``timeout`` has no effect. Calls from
    several threads run one at a time.

    Where Flower's simulation and deployment differ, the grid behaves like a deployment.
    After an exception, a client keeps its changes to ``context.state``. No error reply
    reports a crashed client, an expired request or a node that is offline.

    Parameters
    ----------
    client_app
        The app of all nodes. It can be replaced at any time, as can ``faults``.
    num_nodes
        Number of nodes. Node ``i`` has ``partition-id`` ``i``.
    run_config
        The ``Context.run_config`` of every node.
    node_configs
        One mapping for each node, added to ``partition-id`` and ``num-partitions``.
    faults
        The faults to inject; none by default.
    node_ids
        By default drawn from the seed, over the range of uint64 like Flower's.
    seed
        Seed of the run ID, node IDs and message IDs.
    clock
        Returns the Unix time, for the time-to-live of messages.
    raise_errors
        Whether an exception in the ClientApp propagates and ends the run, which suits
        tests. By default the server gets an error reply, as in Flower. An exception on
        a corrupted request always becomes an error reply.
    new_process
        Whether each message is handled in a new process, as on a SuperNode, so that
        global variables do not persist. Requires ``fork``, which Windows lacks. By
        default all nodes share this process.

    Attributes
    ----------
    contexts
        The saved `Context` of each node ID. Each exchange replaces the objects.
    node_ids
        All node IDs, ordered by partition ID.
    offline
        Node IDs that are neither listed nor reachable while they are in this set.
    gone
        Node IDs that have unregistered. They are treated like those in ``offline``:
        as in Flower, a request to such a node gets an ID, but no reply.
    exchange
        The number of the last exchange; 0 before the first.
    messages, events
        The log of sent messages, and of what happened to them.
    on_request, on_reply
        Optional hooks, called with each message that reaches a client or the strategy.
    """

    def __init__(
        self,
        client_app: ClientApp,
        num_nodes: int,
        *,
        run_config: UserConfig | None = None,
        node_configs: Sequence[NodeConfig] | None = None,
        faults: Faults | None = None,
        node_ids: Sequence[int] | None = None,
        seed: int = 0,
        clock: Callable[[], float] = time.time,
        raise_errors: bool = False,
        new_process: bool = False,
    ) -> None:
        rng = random.Random(f"loopback grid {seed}")
        run_id = rng.getrandbits(63)
        drawn = [rng.randrange(2, 2**64) for _ in range(num_nodes)]
        self.node_ids = drawn if node_ids is None else list(node_ids)
        if not num_nodes == len(self.node_ids) == len(set(self.node_ids)):
            raise ValueError(
                f"LoopbackGrid: expected {num_nodes} different node_ids, "
                f"found {self.node_ids}"
            )
        self._run_config = dict(run_config or {})
        contexts = make_contexts(
            run_id,
            self.node_ids,
            [{}] * num_nodes if node_configs is None else node_configs,
            self._run_config,
        )
        super().__init__(
            client_app,
            contexts,
            faults or Faults(),
            rng,
            clock,
            raise_errors,
            new_process,
        )
        self._has_node_configs = node_configs is not None
        self.loop_clock = LoopClock()
        self._lock = RLock()
        self._run = Run.create_empty(run_id)
        become_server(run_id)

    @property
    def uniform_node_ids(self) -> list[int]:
        """The node IDs by partition, if the grid is like Flower's simulation runtime.

        The list is empty if nodes have their own configs, or if some are disconnected.
        """
        differ = self._has_node_configs or self.offline or self.gone
        return [] if differ else self.node_ids

    def run_app(self, server_app: ServerApp) -> None:
        """Run a ServerApp on this grid, with the same run config as the clients."""
        context = Context(
            self._run.run_id,
            SUPERLINK_NODE_ID,
            {},
            RecordDict(),
            dict(self._run_config),
        )
        become_server(self._run.run_id)
        server_app(self, context)

    def forget(self, node_id: int) -> None:
        """Empty the node's ``Context.state``, as a restart of its SuperNode does."""
        self.contexts[node_id].state = RecordDict()

    def set_run(self, run: Run) -> None:
        """Raise `RuntimeError`, because this grid creates its own run."""
        raise RuntimeError(
            f"LoopbackGrid: cannot switch to run {run.run_id}, because the grid "
            "creates its own run; create another grid for each run"
        )

    @property
    def run(self) -> Run:
        """Run information; only the run ID is set."""
        return self._run

    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        """Create a message. Flower deprecates this method in favor of ``Message``."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        """Return the connected nodes, sorted by ID and not by partition."""
        # A strategy calls this before it creates messages. Another grid in this process
        # may have changed the process-wide identity since the last call. The legacy API
        # also calls this from a daemon thread, which outlives a run that has raised.
        if not current_thread().daemon:
            become_server(self._run.run_id)
        return sorted(set(self.node_ids) - self.offline - self.gone)

    @synchronized
    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Start an exchange: send requests, and handle those that arrive."""
        batch = list(messages)
        return self.dispatch(batch) if batch else []

    @synchronized
    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> list[Message]:
        """Return the replies that have arrived, to the given requests or to all."""
        self.loop_clock.skip_wait()
        if message_ids is None:
            message_ids = reply_to_message_ids
        elif reply_to_message_ids is not None:
            raise TypeError(
                "LoopbackGrid: expected message_ids or reply_to_message_ids, found both"
            )
        if message_ids is None:
            return self.collect(lambda request: True, list(self._unanswered))
        ids = list(message_ids)
        wanted = set(ids)
        return self.collect(lambda request: request.message_id in wanted, ids)

    @synchronized
    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Send messages and return their replies; an empty list starts no exchange."""
        messages = list(messages)
        if not (message_ids := self.push_messages(messages)):
            return []
        # Flower filters replies by request, so a training reply never appears among
        # evaluation replies. A late reply waits for an exchange of its own type.
        types = {message.metadata.message_type for message in messages}
        return self.collect(lambda request: request.message_type in types, message_ids)


#: Type of the fixture ``federation``, which takes the arguments of `LoopbackGrid`.
type Federation = Callable[..., LoopbackGrid]
