"""Flower's ``HttpGrid`` on the SuperLink's own handlers and state, without HTTP.

Flower's code thus decides when a reply is dropped. Each node is a thread.
"""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from flwr.app import Context, Message, RecordDict
from flwr.common.constant import NOOP_ACCOUNT_NAME, NOOP_FLWR_AID
from flwr.server.superlink.linkstate import InMemoryLinkState
from flwr.supercore.constant import NOOP_FEDERATION_ID, TaskType
from flwr.supercore.inflatable import inflatable_object as objects
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents
from flwr.supercore.object_store.in_memory_object_store import InMemoryObjectStore
from flwr.supercore.task_identity import TaskIdentity
from flwr.superlink.federation import NoOpFederationManager
from flwr.superlink.grid.http_grid import HttpGrid
from flwr.superlink.servicer.runtime import runtime_handlers

from fl_lowrank.flower.internals import SUPERLINK_NODE_ID
from fl_lowrank.tools.testing.transport import set_metadata
from tests.support.small_runs import quadratic_app

_HANDLERS = {
    "GetNodes": runtime_handlers.get_nodes,
    "PushMessages": runtime_handlers.push_messages,
    "PullMessages": runtime_handlers.pull_messages,
    "PushObject": runtime_handlers.push_object,
    "PullObject": runtime_handlers.pull_object,
    "ConfirmMessageReceived": runtime_handlers.confirm_message_received,
}
_HEARTBEAT_SECONDS = 600.0


class SuperLink:
    """Serves one run of `quadratic_app`, and stands in for the grid's HTTP client.

    Attributes
    ----------
    contexts : list of Context
        Of each node, in the order in which the nodes have connected.
    paused : set of int
        The partitions whose nodes wait before they handle a message with a model.
    num_replies : Counter
        By node ID.
    """

    def __init__(self) -> None:
        self._store = InMemoryObjectStore()
        self.state = InMemoryLinkState(NoOpFederationManager(), self._store)
        owner = NOOP_FEDERATION_ID, None, NOOP_FLWR_AID
        run_id = self.state.create_run("a/b", "1", "", {}, *owner, TaskType.SERVER_APP)
        (self._run,) = self.state.get_run(run_ids=[run_id])
        TaskIdentity.run_id = run_id
        TaskIdentity.node_id = SUPERLINK_NODE_ID
        TaskIdentity.task_id = self._run.primary_task_id
        self.grid = HttpGrid(token="a token")
        self.grid._client = self
        self.grid.set_run(self._run)
        self.contexts: list[Context] = []
        self.paused: set[int] = set()
        self.num_replies = Counter[int]()
        self._threads = ThreadPoolExecutor(8)
        self._nodes = []
        self._busy = set[int]()
        self._is_closed = Event()

    def __getattr__(self, name: str):
        return lambda request: _HANDLERS[name](request, self.state, self._run)

    def connect_node(self, partition: int) -> None:
        public_key = bytes([len(self.contexts)])
        node = self.state.create_node(
            NOOP_FLWR_AID, NOOP_ACCOUNT_NAME, public_key, _HEARTBEAT_SECONDS
        )
        self.state.activate_node(node, _HEARTBEAT_SECONDS)
        config = {"partition-id": partition}
        self.contexts.append(Context(self._run.run_id, node, config, RecordDict(), {}))
        self._nodes.append(self._threads.submit(self._serve, self.contexts[-1]))

    def has_open_requests(self) -> bool:
        """Return whether the server has yet to pull the reply to some message."""
        return bool(
            any(self.state.get_messages(dst_node_id=c.node_id) for c in self.contexts)
            or self._busy
            or self.state.get_messages(dst_node_id=SUPERLINK_NODE_ID)
        )

    def close(self) -> None:
        self._is_closed.set()
        self._threads.shutdown()
        for node in self._nodes:
            node.result()

    def _serve(self, context: Context) -> None:
        app, partition = quadratic_app(), context.node_config["partition-id"]
        while not self._is_closed.wait(0.02):
            for listed in self.state.get_messages(dst_node_id=context.node_id, limit=1):
                self._busy.add(context.node_id)
                message = self._download(listed.metadata.message_id)
                while message.content.array_records and partition in self.paused:
                    if self._is_closed.wait(0.02):
                        return
                self._upload(app(message, context))
                self.num_replies[context.node_id] += 1
                self._busy.remove(context.node_id)

    def _download(self, message_id: str) -> Message:
        tree = self._store.get_object_tree(message_id)
        ids = [part.object_id for part in objects.iterate_object_tree(tree)]
        while not all(map(self._store.get, ids)):
            assert not self._is_closed.wait(0.01), "the run ends during a download"
        contents = {id_: self._store.get(id_) for id_ in ids}
        self.state.acknowledge_messages([message_id])
        message = inflate_object_from_contents(message_id, contents)
        set_metadata(message, message_id=message_id)
        return message

    def _upload(self, reply: Message) -> None:
        set_metadata(reply, message_id=reply.object_id)
        run_id, tree = self._run.run_id, objects.get_object_tree(reply)
        parts = objects.get_all_nested_objects(reply)
        session = self.state.start_session(run_id)
        _, missing = self.state.store_message_and_object_tree(reply, tree, session)
        for id_ in missing:
            self.state.store_object(run_id, session, id_, parts[id_].deflate())
