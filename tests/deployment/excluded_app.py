"""A Flower app that trains until an excluded client has returned and contributed."""

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed

client = ClientApp(mods=[CompressionMod()])
server = ServerApp()


def draw_model(rng: np.random.Generator) -> dict[str, np.ndarray]:
    """Return weights, and 2 kB of statistics that no limit can cut."""
    shapes = {"weight": (100, 200), "bn.running_mean": (512,)}
    return {name: rng.standard_normal(shape, "f") for name, shape in shapes.items()}


@client.train()
def train(message: Message, context: Context) -> Message:
    received, step = message.content["arrays"], draw_model(np.random.default_rng())
    arrays = {
        name: Array(x.numpy() + 0.01 * step[name]) for name, x in received.items()
    }
    metrics = MetricRecord({"num-examples": 1})
    content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
    return Message(content, reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Fail unless the client was excluded, and later took part within its limits."""
    strategy = Compressed(FedAvg(fraction_evaluate=0.0))
    rows = []

    def has_returned(round_: int, result: object) -> bool:
        rows.extend(row for row in strategy.ledger.usage() if row["upload_limit"])
        return rows[-1]["updates"] >= 2

    model = draw_model(np.random.default_rng(0))
    arrays = ArrayRecord({name: Array(x) for name, x in model.items()})
    strategy.start(grid, arrays, 100, timeout=600.0, should_stop=has_returned)
    first, last = rows[0], rows[-1]
    assert (first["status"], last["status"]) == ("excluded", "limited"), (first, last)
    for direction in "up", "down":
        limit = last[f"{direction}load_limit"]
        assert limit == first[f"advised_{direction}load_limit"], (first, last)
        assert 0 < last[f"largest_{direction}"] <= limit, last
