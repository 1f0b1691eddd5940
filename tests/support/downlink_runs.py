"""Small federations with a compressed downlink."""

from itertools import pairwise

from flwr.app import ArrayRecord, Message
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, ContextHome
from fl_lowrank.clients.storage import Home
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.support.small_runs import (
    NUM_NODES,
    Arrays,
    initial_arrays,
    quadratic_app,
    run_state_of,
    train,
)

UPLINK = "*: topk(fraction=0.5)"
DOWNLINK = "*: natural()"


ALL_DELTAS = [(node, False) for node in range(NUM_NODES)]
ALL_UNCOMPRESSED = [(node, True) for node in range(NUM_NODES)]


def downlink_of(strategy: Compressed) -> Downlink:
    return run_state_of(strategy).downlink.server


def broadcast_in(message: Message) -> Broadcast | None:
    """Read the compressed model of a message, if there is one."""
    for record in message.content.array_records.values():
        if REQUEST_KEY in record:
            return Broadcast.unpack(record[REQUEST_KEY].data)
    return None


def read_reference(downlink: Downlink, client: str = "partition-0") -> Arrays:
    reference = downlink.store.references[downlink.clients[client].sent]
    return {name: x.numpy() for name, x in downlink.store.read(reference).items()}


def check_references(
    grid: LoopbackGrid, strategy: Compressed, home: Home | None = None
) -> None:
    """Check that the server knows each client's stored reference bit for bit."""
    home = home or ContextHome()
    run_id = run_state_of(strategy).feedback_state.run_id
    for client, node in enumerate(grid.node_ids):
        known = read_reference(downlink_of(strategy), f"partition-{client}")
        with home.open(grid.contexts[node], run_id, "reference") as slot:
            assert slot.memory.tensors["w"].numpy().tobytes() == known["w"].tobytes()


class RecordingGrid(LoopbackGrid):
    """Records the broadcasts that reach the clients, and the models that they train."""

    def __init__(self, num_nodes=NUM_NODES, faults=None, home="auto") -> None:
        app = quadratic_app([CompressionMod(memory=home), self._record_model])
        super().__init__(app, num_nodes, faults=faults)
        self.broadcasts: list[Broadcast] = []
        self.recipients: list[int] = []
        self.trained: list[Arrays] = []
        self.on_request = self.record_broadcast

    def record_broadcast(self, message: Message) -> None:
        if sent := broadcast_in(message):
            self.broadcasts.append(sent)
            self.recipients.append(self.node_ids.index(message.metadata.dst_node_id))

    def _record_model(self, message, context, call_next):
        if message.metadata.message_type == "train":
            self.trained.append(
                {n: x.numpy() for n, x in message.content["arrays"].items()}
            )
        return call_next(message, context)

    def count_uncompressed(self) -> int:
        return sum(sent.is_uncompressed for sent in self.broadcasts)


def compress(strategy: FedAvg, downlink: str = DOWNLINK, **settings) -> Compressed:
    """Omit the step-ahead, so that apps receive what their clients have decoded."""
    settings = {"downlink": downlink, "seed": 0} | settings
    return Compressed(strategy, UPLINK, "ef(ahead=0)", **settings)


def run(
    strategy: Compressed, num_rounds: int, num_nodes: int = NUM_NODES, **options
) -> tuple[ArrayRecord, RecordingGrid]:
    grid = RecordingGrid(num_nodes)
    options.setdefault("arrays", initial_arrays(buffers=True))
    result = train(strategy, grid=grid, num_rounds=num_rounds, **options)
    check_references(grid, strategy)
    return result.arrays, grid


def inner(fraction: float = 1.0) -> FedAvg:
    return FedAvg(
        fraction_train=fraction,
        fraction_evaluate=0.0,
        min_train_nodes=1,
        min_available_nodes=1,
    )


def train_rounds(
    grid: RecordingGrid, strategy: Compressed, num_rounds: int, **options: object
) -> list[list[tuple[int, bool]]]:
    """Train, and return each round's messages as (node, is_uncompressed) pairs."""
    ends = [len(grid.broadcasts)]

    def end_round(server_round: int, arrays: ArrayRecord) -> None:
        if server_round:
            ends.append(len(grid.broadcasts))

    options |= {"arrays": initial_arrays(buffers=True), "evaluate_fn": end_round}
    train(strategy, grid=grid, num_rounds=num_rounds, **options)
    kinds = (sent.is_uncompressed for sent in grid.broadcasts)
    messages = list(zip(grid.recipients, kinds, strict=True))
    return [sorted(messages[start:end]) for start, end in pairwise(ends)]
