"""Small federations on the loopback grid, and their results computed without Flower."""

import logging
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import MappingProxyType

import numpy as np
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import ClientAppCallable, Mod
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.messaging.run_state import RunState
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REQUEST_KEY, Request

NUM_NODES = 4
DIM = 30
LR = 0.1
NUM_STEPS = 3


def partition_of(context: Context) -> int:
    return int(context.node_config["partition-id"])


def record_requests(grid: LoopbackGrid) -> list[Request]:
    """Return a list that collects the requests to train and to evaluate."""
    requests = []

    def record(message: Message) -> None:
        config = message.content.get("config", {})
        if REQUEST_KEY in config:
            requests.append(Request.unpack(config[REQUEST_KEY]))

    grid.on_request = record
    return requests


def num_examples(partition: int) -> int:
    return 10 * (partition + 1)


def local_steps(w: np.ndarray, partition: int, lr: float = LR) -> np.ndarray:
    """Run one node's local gradient descent on its quadratic, in float64."""
    rng = np.random.default_rng(partition)
    target, curvature = 3.0 * rng.normal(size=DIM), rng.uniform(0.5, 1.5, size=DIM)
    w = w.astype(np.float64)
    for _ in range(NUM_STEPS):
        w = w - lr * curvature * (w - target)
    return w


def fedavg_by_hand(num_rounds: int, nodes: Iterable[int], lr: float = LR) -> np.ndarray:
    """Return the model that FedAvg reaches with these nodes, in float64."""
    nodes = list(nodes)
    w = np.zeros(DIM)
    weights = [num_examples(i) for i in nodes]
    for _ in range(num_rounds):
        w = np.average([local_steps(w, i, lr) for i in nodes], axis=0, weights=weights)
    return w


def quadratic_app(mods: Sequence[Mod] | None = None) -> ClientApp:
    """Return an app in which each node minimizes its own quadratic."""
    app = ClientApp(mods=[CompressionMod()] if mods is None else list(mods))

    @app.train()
    def train(message: Message, context: Context) -> Message:
        partition = partition_of(context)
        received = message.content["arrays"]
        lr = float(message.content["config"].get("lr", LR))
        w = received["w"].numpy()
        arrays = {"w": Array(local_steps(w, partition, lr).astype(w.dtype))}
        if "bn.running_mean" in received:
            count = received["bn.num_batches_tracked"].numpy()
            mean = np.full(3, float(partition), np.float32)
            arrays["bn.running_mean"] = Array(mean)
            arrays["bn.num_batches_tracked"] = Array(np.asarray(count + 5))
        metrics = {"num-examples": num_examples(partition), "loss": 1.0 + partition}
        content = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord(metrics)}
        return Message(RecordDict(content), reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        partition = partition_of(context)
        error = local_steps(message.content["arrays"]["w"].numpy(), partition)
        metrics = {
            "num-examples": num_examples(partition),
            "error": float(np.linalg.norm(error)),
        }
        content = RecordDict({"metrics": MetricRecord(metrics)})
        return Message(content, reply_to=message)

    return app


Arrays = dict[str, np.ndarray]


def app_of(
    step: Callable[[Arrays, int], Arrays],
    mods: Sequence[Mod] | None = None,
    n: Callable[[int], int] = lambda partition: 1,
) -> ClientApp:
    """Return an app that replies ``step(arrays, partition)`` to train and evaluate."""
    app = ClientApp(mods=[CompressionMod()] if mods is None else list(mods))

    def handle(message: Message, context: Context) -> Message:
        (received,) = message.content.array_records.values()
        partition = partition_of(context)
        arrays = step({k: a.numpy() for k, a in received.items()}, partition)
        metrics = MetricRecord({"num-examples": n(partition)})
        content = RecordDict({"arrays": record_of(**arrays), "metrics": metrics})
        return Message(content, reply_to=message)

    app.train()(handle)
    app.evaluate()(handle)
    return app


def record_of(**arrays: np.ndarray) -> ArrayRecord:
    return ArrayRecord({name: Array(np.asarray(a)) for name, a in arrays.items()})


class Overriding(FedAvg):
    """Overrides ``aggregate_train``, so that it receives individual updates."""

    def aggregate_train(self, *args: object) -> object:
        return super().aggregate_train(*args)


class OwnLoop(FedAvg):
    """Overrides ``start``, so that it counts as a strategy with a custom loop."""

    def start(self, *args: object, **options: object) -> Result:
        return super().start(*args, **options)


def initial_arrays(*, buffers: bool = False) -> ArrayRecord:
    arrays = {"w": Array(np.zeros(DIM, np.float32))}
    if buffers:
        arrays["bn.running_mean"] = Array(np.zeros(3, np.float32))
        arrays["bn.num_batches_tracked"] = Array(np.array(0))
    return ArrayRecord(arrays)


def changing(change: Callable[[Message], object], *partitions: int) -> Mod:
    """Return a mod that modifies the training replies of some nodes.

    Placed before `CompressionMod`, it changes the compressed reply, like a malicious
    client. Placed after it, it changes the app's reply, like a bug in the app.
    """

    def mod(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        reply = call_next(message, context)
        trains = message.metadata.message_type == "train"
        if not trains or reply.has_error() or not reply.content.array_records:
            return reply
        if partition_of(context) in partitions:
            change(reply)
        return reply

    return mod


def with_examples(number: Callable[[int, int], int]) -> Mod:
    """Return a mod that sets ``num-examples`` to ``number(partition, round)``."""

    def mod(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        reply = call_next(message, context)
        round_ = int(message.content["config"]["server-round"])
        found = number(partition_of(context), round_)
        reply.content["metrics"]["num-examples"] = found
        return reply

    return mod


def train(
    strategy: Strategy,
    app: ClientApp | None = None,
    *,
    num_rounds: int = 2,
    num_nodes: int = NUM_NODES,
    grid: LoopbackGrid | None = None,
    arrays: ArrayRecord | None = None,
    config: ConfigRecord | None = None,
    **options: object,
) -> Result:
    """Run a strategy, after seeding the global generator that Flower samples with."""
    grid = LoopbackGrid(app or quadratic_app(), num_nodes) if grid is None else grid
    random.seed(1)
    return strategy.start(
        grid,
        initial_arrays() if arrays is None else arrays,
        num_rounds=num_rounds,
        train_config=ConfigRecord({"lr": LR}) if config is None else config,
        **options,
    )


class Killed(Exception):
    pass


def killing(after: int) -> Callable[[int, ArrayRecord], MetricRecord]:
    """Return an ``evaluate_fn`` that ends the server after a round."""

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        if server_round == after:
            raise Killed
        return MetricRecord({"norm": float(np.linalg.norm(arrays["w"].numpy()))})

    return evaluate


def run_state_of(strategy: Compressed) -> RunState:
    """Return the strategy's private run state."""
    assert strategy._current_run is not None
    return strategy._current_run.state


def plain_and_compressed(
    make: Callable[[], Strategy],
    app: Callable[[list[Mod]], ClientApp] = quadratic_app,
    settings: Mapping[str, object] = MappingProxyType({"uplink": "identity()"}),
    **options: object,
) -> tuple[ArrayRecord, ArrayRecord]:
    """Return the final models without and with compression, lossless by default."""
    plain = train(make(), app([]), **options)
    compressed = train(
        Compressed(make(), seed=0, **settings), app([CompressionMod()]), **options
    )
    return plain.arrays, compressed.arrays


def distance(a: ArrayRecord, b: ArrayRecord) -> float:
    """Return the norm of ``a - b`` over the norm of ``a``, ignoring batch counters."""
    assert list(a) == list(b)
    squared_error, squared_norm = 0.0, 0.0
    for name, array in a.items():
        if name.endswith("num_batches_tracked"):
            continue
        x, y = array.numpy().astype(np.float64), b[name].numpy().astype(np.float64)
        squared_error += float(np.sum((x - y) ** 2))
        squared_norm += float(np.sum(x**2))
    return float(np.sqrt(squared_error / squared_norm))


@contextmanager
def seeded_noise() -> Iterator[None]:
    """Seed NumPy's global generator, from which Flower draws its noise."""
    state = np.random.get_state()  # noqa: NPY002
    np.random.seed(0)  # noqa: NPY002
    try:
        yield
    finally:
        np.random.set_state(state)  # noqa: NPY002


@contextmanager
def logged() -> Iterator[list[str]]:
    """Collect the warnings that go through Flower's logger."""
    lines: list[str] = []

    class Collect(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            lines.append(record.getMessage())

    handler = Collect(logging.WARNING)
    logger = logging.getLogger("flwr")
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)
