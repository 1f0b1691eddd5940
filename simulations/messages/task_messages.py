"""Send the server's `TaskSpec` with each message, and report nodes with other data."""

from collections.abc import Iterable
from logging import WARNING

from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.serverapp import Grid

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.limits import Limits
from fl_lowrank.flower.internals import ClientAppCallable, is_deployed, log
from fl_lowrank.strategies.nodes.forwarding import ForwardingGrid
from fl_lowrank.strategies.nodes.nonblocking_grid import with_nonblocking_pull

from ..config import Settings
from ..data import load_unconverted
from ..data.custom import CONVERTED
from .connecting import PartitionInfo
from .task_spec import TaskSpec

_SPEC_KEY = "task-spec"
_OTHER_DATA_KEY = "other-data"
_OTHER_DATA = (
    "The data of node %s differ from the server's, or its node config names another "
    "dataset. Each node trains on only one partition of the run config's dataset. If "
    "sites have their own files, set partition='local'. Otherwise, give all machines "
    "the same data."
)


class TaskGrid(ForwardingGrid):
    """Adds a `TaskSpec` to each message.

    A strategy could not add the spec to a registration, at which a client may already
    build the initial model. A deployment has already coalesced the other records, so
    the spec is sent as a separate record.
    """

    def __init__(self, grid: Grid, spec: TaskSpec) -> None:
        # `Compressed` does not recognize a deployment's grid inside this wrapper.
        super().__init__(with_nonblocking_pull(grid) if is_deployed() else grid)
        self._spec = spec

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages and return their IDs."""
        return list(super().push_messages(list(map(self._add_spec, messages))))

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages, and return their replies."""
        messages = list(map(self._add_spec, messages))
        return super().send_and_receive(messages, timeout=timeout)

    def _add_spec(self, message: Message) -> Message:
        message.content[_SPEC_KEY] = self._spec.to_record()
        return message


class TaskMod(CompressionMod):
    """`CompressionMod` that gives `initial_arrays` and the gradient function the spec.

    A mod that follows `CompressionMod` would run too late for both. With a mod before
    it, each array of a reply would need its own HTTP request.

    It also applies the byte limits of the run config, since a simulation cannot set a
    node's config.
    """

    def __call__(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        """Move the spec into the context, and answer the rest of the message."""
        if _SPEC_KEY in message.content.config_records:
            records = dict(message.content)
            context.state[_SPEC_KEY] = records.pop(_SPEC_KEY)
            message.content = RecordDict(records)
        try:
            return super().__call__(message, context, call_next)
        finally:
            context.state.pop(_SPEC_KEY, None)

    def _read_limits(self, context: Context) -> Limits:
        # The query for a node's partition works without a run config.
        config = context.run_config
        settings = Settings.from_run_config(config) if config else Settings()
        limits = Limits()
        if any(settings.limits):
            place = PartitionInfo.of(context)
            if place.partition < settings.count_limited(place.num_partitions):
                limits = Limits(*settings.limits)
        return limits.apply_node_config(context.node_config)


def read_spec(settings: Settings, context: Context) -> TaskSpec:
    """Return the spec of the current message; the server sends none if built in."""
    if _SPEC_KEY in context.state:
        return TaskSpec.from_record(context.state.config_records[_SPEC_KEY])
    data = load_unconverted(settings.dataset, settings.train_samples)
    return TaskSpec.of(data, CONVERTED)


def report_other_data(reply: RecordDict) -> None:
    """Tell the server that this node's data differ, and nothing else about them."""
    reply[_OTHER_DATA_KEY] = ConfigRecord({"differ": True})


def warn_of_other_data(replies: Iterable[Message]) -> bool:
    """Warn of the first node that reports other data; return whether there is one."""
    for reply in replies:
        if reply.has_content() and _OTHER_DATA_KEY in reply.content:
            log(WARNING, _OTHER_DATA, reply.metadata.src_node_id)
            return True
    return False
