"""A Flower app whose model and updates are noise, which is sent losslessly."""

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed

client = ClientApp(mods=[CompressionMod()])
server = ServerApp()


def draw_noise(seed: int) -> np.ndarray:
    """Return 60 arrays of 100 kB, which coalescing packs into one byte string."""
    return np.random.default_rng(seed).standard_normal((60, 250, 100), dtype="f")


@client.train()
def train(message: Message, context: Context) -> Message:
    received = np.stack(message.content["arrays"].to_numpy_ndarrays())
    arrays = ArrayRecord(list(received + draw_noise(1)))
    content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Train for one round, and fail unless both messages have arrived intact."""
    inner = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    strategy = Compressed(inner, uplink="identity()", downlink=None)
    initial = ArrayRecord(list(draw_noise(0)))
    result = strategy.start(grid, initial, num_rounds=1, timeout=400.0)
    assert result.arrays, "no update has arrived"
    found = np.stack(result.arrays.to_numpy_ndarrays())
    np.testing.assert_allclose(found, draw_noise(0) + draw_noise(1), atol=1e-5)
