"""Apps that classify digits, and their accuracy with and without compression."""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from flwr.app import (
    ArrayRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import (
    FedAvg,
    Result,
    Strategy,
)
from sklearn.datasets import load_digits
from torch import nn

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.list_apps import check_ledger, collect_ledgers

NUM_CLIENTS, NUM_ROUNDS, CLASSES = 4, 25, np.arange(10)
X, Y = load_digits(return_X_y=True)
X = (X / 16).astype(np.float32)
_ORDER = np.argsort(Y[:1400] + 8 * np.random.default_rng(0).random(1400))
PARTS = np.array_split(_ORDER, [150, 400, 800])  # unbalanced and non-IID
Records = Mapping[str, ArrayRecord | MetricRecord]
Train = Callable[[Message, Context, np.ndarray, np.ndarray], Records]


def client(train: Train, compressed: bool) -> ClientApp:
    """Return a ClientApp that calls a user's training function."""
    app = ClientApp(mods=[CompressionMod()] if compressed else [])

    @app.train()
    def fit(message: Message, context: Context) -> Message:
        indices = PARTS[int(context.node_config["partition-id"])]
        records = train(message, context, X[indices], Y[indices])
        metrics = {"num-examples": len(indices), **records.get("metrics", {})}
        content = RecordDict({**records, "metrics": MetricRecord(metrics)})
        return Message(content, reply_to=message)

    return app


def network(norm: bool = False) -> nn.Sequential:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        middle = [nn.BatchNorm1d(32)] if norm else []
        return nn.Sequential(nn.Linear(64, 32), *middle, nn.ReLU(), nn.Linear(32, 10))


def sgd(model: nn.Module, x: np.ndarray, y: np.ndarray, lr: float = 0.1) -> None:
    """Train for one epoch."""
    model.train()
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr)
    for inputs, labels in zip(
        torch.from_numpy(x).split(32), torch.from_numpy(y).split(32), strict=True
    ):
        if len(inputs) > 1:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()


def accuracy(model: nn.Module, labels: np.ndarray = CLASSES) -> float:
    """Return the accuracy on the test images that have these labels."""
    model.eval()
    x, y = (part[1400:][np.isin(Y[1400:], labels)] for part in (X, Y))
    with torch.no_grad():
        found = model(torch.from_numpy(x)).argmax(1).numpy()
    return float((found == y).mean())


def pytorch(message, context, x, y):
    model = network()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    sgd(model, x, y)
    return {"arrays": ArrayRecord(model.state_dict())}


def state_dict_accuracy(result: Result, model: nn.Module) -> float:
    model.load_state_dict(result.arrays.to_torch_state_dict(), strict=False)
    return accuracy(model)


def client_accuracy(result: Result) -> float:
    """Return the accuracy that the clients reported in the last round."""
    return float(result.train_metrics_clientapp[NUM_ROUNDS]["accuracy"])


def with_strategy(make: Callable[[], Strategy], **settings: object):
    """Return a function that runs the strategy, with or without `Compressed`."""

    def run(grid: Grid, arrays: ArrayRecord, compressed: bool) -> Result:
        strategy = make()
        if compressed:
            strategy = Compressed(strategy, seed=0, **settings)
        if hasattr(strategy, "save_to"):
            strategy.save_to("runs")
        return strategy.start(grid, arrays, num_rounds=NUM_ROUNDS)

    return run


@dataclass(frozen=True)
class App:
    """An app's client code, server code, initial model, metric and tolerance."""

    train: Train
    run: Callable[[Grid, ArrayRecord, bool], Result]
    arrays: Callable[[], ArrayRecord]
    worth: Callable[[Result], float]
    within: float = 0.03


def averaging() -> Strategy:
    return FedAvg(fraction_evaluate=0.0)


def plain_arrays() -> ArrayRecord:
    return ArrayRecord(network().state_dict())


def plain_accuracy(result: Result) -> float:
    return state_dict_accuracy(result, network())


def check(app: App) -> None:
    """Compare an app's metric with and without compression, and check the ledger."""
    scores, sizes = [], []
    for compressed in (False, True):
        random.seed(1)
        np.random.seed(1)  # noqa: NPY002  # Flower's DP noise uses this generator
        grid = LoopbackGrid(client(app.train, compressed), NUM_CLIENTS)
        with collect_ledgers() as ledgers:
            scores.append(app.worth(app.run(grid, app.arrays(), compressed)))
        sizes.append(grid.array_bytes_up + grid.array_bytes_down)
    check_ledger(ledgers[0], counted=sizes[1], plain=sizes[0])
    plain, compressed_score = scores
    assert plain > 0.7
    assert compressed_score >= plain - app.within, (
        f"{compressed_score:.3f}, plain {plain:.3f}"
    )
