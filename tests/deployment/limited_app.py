"""A Flower app whose server checks the bytes of two clients, one of them limited."""

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed

client = ClientApp(mods=[CompressionMod()])
server = ServerApp()


def draw_weights(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal((200, 200), dtype="f")


@client.train()
def train(message: Message, context: Context) -> Message:
    (received,) = message.content["arrays"].to_numpy_ndarrays()
    optimum = draw_weights(0) + 0.1 * draw_weights(1)
    arrays = ArrayRecord([(received + optimum) / 2])
    content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


@client.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    content = {"metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Train for three rounds, and fail unless only the limited client was cut."""
    strategy = Compressed(FedAvg())
    strategy.start(grid, ArrayRecord([draw_weights(0)]), num_rounds=3, timeout=600.0)
    ledger = strategy.ledger
    assert [row["num_replies"] for row in ledger.rounds()] == [2, 2, 2]
    free, limited = sorted(ledger.usage(), key=lambda row: row["upload_limit"])
    assert (free["upload_limit"], free["download_limit"]) == (0, 0), free
    assert (limited["upload_limit"], limited["download_limit"]) == (3000, 4096), limited
    assert 2000 < limited["largest_up"] <= 3000 < free["largest_up"], (free, limited)
    assert 3000 < limited["largest_down"] <= 4096 < limited["exempt_down"], limited
