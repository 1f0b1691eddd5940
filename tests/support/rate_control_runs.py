"""A federation whose messages have targets for their size and error."""

import functools
from collections.abc import Sequence

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import fl_lowrank as fll
from fl_lowrank.flower.internals import Mod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    record_of,
    train,
)

UPLINK = "waterfill(ratio=0.02)"
NUM_NODES, NUM_ROUNDS = 12, 24
SHAPE = 80, 250


@functools.cache
def target(partition: int) -> np.ndarray:
    """Return a client's optimum: a shared low-rank matrix plus its own noise."""
    stream = fll.rng.stream(95)
    common = stream.child("left").normal(80, 3) @ stream.child("right").normal(3, 250)
    return (common + 0.03 * partition * stream.child(partition).normal(*SHAPE)).numpy()


def app(mods: Sequence[Mod]) -> ClientApp:
    """Return an app whose clients move towards their targets."""
    app = ClientApp(mods=list(mods))

    @app.train()
    def train(message: Message, context: Context) -> Message:
        partition = int(context.node_config["partition-id"])
        lr = float(message.content["config"]["lr"])
        w, b = (array.numpy() for array in message.content["arrays"].values())
        w, b = w + lr * (target(partition) - w), b + lr * (1.0 - b)
        message.content["arrays"] = record_of(w=w, b=b)
        examples = 10 + 40 * (partition % 3)
        message.content["metrics"] = MetricRecord({"num-examples": examples})
        del message.content["config"]
        return Message(message.content, reply_to=message)

    return app


def inner(kind: type[FedAvg] = FedAvg) -> FedAvg:
    return kind(fraction_train=0.5, fraction_evaluate=0.0)


def run(strategy: FedAvg | Compressed, mods: Sequence[Mod], **options) -> ArrayRecord:
    arrays = record_of(w=np.zeros(SHAPE, np.float32), b=np.zeros(80, np.float32))
    grid = options.pop("grid", None) or LoopbackGrid(app(mods), NUM_NODES)
    config = ConfigRecord({"lr": 0.2})
    # A single message for this matrix can be 0.2 to 3 times the target size.
    options = {"num_rounds": NUM_ROUNDS} | options
    return train(strategy, grid=grid, arrays=arrays, config=config, **options).arrays
