"""Measure how much compression slows convergence, by model and optimizer.

``python -m benchmarks.optimizers`` trains small networks on digits with several
optimizers: 10 clients with IID data, 50% participation, 20 rounds of one local epoch.
It prints the accuracy lost after selected rounds, in percentage points. The baseline is
the same run with ``identity()``, which samples the same clients.
"""

import argparse
import random
from collections.abc import Callable, Sequence
from functools import partial
from logging import ERROR
from statistics import fmean

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table
from torch import nn
from torch.nn.functional import cross_entropy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.defaults import AUTO
from fl_lowrank.errors import quiet
from fl_lowrank.flower.internals import Mod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.data import load_dataset

NUM_CLIENTS, NUM_ROUNDS = 10, 20
SHOWN = 1, 3, 5, 10, 15, 20

MODELS: dict[str, Callable[[], nn.Module]] = {
    "dense": lambda: nn.Sequential(
        nn.Flatten(), nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)
    ),
    "convolutional": lambda: nn.Sequential(
        nn.Conv2d(1, 32, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(512, 128),
        nn.ReLU(),
        nn.Linear(128, 10),
    ),
}
OPTIMIZERS: dict[str, Callable[[list[nn.Parameter]], torch.optim.Optimizer]] = {
    "SGD": partial(torch.optim.SGD, lr=0.1),
    "Adam": partial(torch.optim.Adam, lr=1e-3),
    "RMSprop": partial(torch.optim.RMSprop, lr=1e-3),
    "Adafactor": partial(torch.optim.Adafactor, lr=1e-2),
}


def train(
    model: str,
    optimizer: str,
    seed: int,
    uplink: str,
    downlink: str | None = None,
    mods: Sequence[Mod] = (),
    feedback: str = "ef",
) -> tuple[list[float], list[int], list[int]]:
    """Return each round's accuracy in percent, uplink bytes and uncompressed bytes.

    The ``mods`` are applied to an update before it is compressed.
    """
    data = load_dataset("digits", 0)
    app = ClientApp(mods=[CompressionMod()])

    def network(arrays: ArrayRecord) -> nn.Module:
        made = MODELS[model]()
        made.load_state_dict(arrays.to_torch_state_dict())
        return made

    @app.train(mods=list(mods))
    def fit(message: Message, context: Context) -> Message:
        client = int(context.node_config["partition-id"])
        round_ = int(message.content["config"]["server-round"])
        x, y = (part[client::NUM_CLIENTS] for part in (data.train_x, data.train_y))
        trained = network(message.content["arrays"])
        steps = OPTIMIZERS[optimizer](list(trained.parameters()))
        draws = torch.Generator().manual_seed((seed * 100 + round_) * 100 + client)
        for batch in torch.randperm(len(y), generator=draws).split(16):
            steps.zero_grad()
            cross_entropy(trained(x[batch]), y[batch]).backward()
            steps.step()
        arrays = ArrayRecord(trained.state_dict())
        metrics = MetricRecord({"num-examples": len(y)})
        return Message(
            RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message
        )

    accuracies = list[float]()

    def evaluate(round_: int, arrays: ArrayRecord) -> None:
        with torch.no_grad():
            right = network(arrays)(data.test_x).argmax(1) == data.test_y
        if round_:
            accuracies.append(100.0 * float(right.float().mean()))

    torch.manual_seed(seed)
    random.seed(seed)  # Flower samples clients with this generator
    np.random.seed(seed)  # noqa: NPY002 - Flower draws its DP noise from it
    strategy = Compressed(
        FedAvg(fraction_train=0.5, fraction_evaluate=0.0),
        uplink,
        feedback,
        downlink=downlink,
        seed=0,
    )
    initial = ArrayRecord(MODELS[model]().state_dict())
    grid = LoopbackGrid(app, NUM_CLIENTS)
    with quiet(ERROR):
        strategy.start(grid, initial, num_rounds=NUM_ROUNDS, evaluate_fn=evaluate)
    rounds = strategy.ledger.rounds()
    sent = [int(row["bytes_up"]) for row in rounds]
    return accuracies, sent, [int(row["bytes_up_dense"]) for row in rounds]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print its table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.optimizers", description=__doc__
    )
    parser.add_argument(
        "--uplink",
        default=AUTO,
        help="uplink spec string (default: %(default)s)",
    )
    parser.add_argument(
        "--downlink", help="downlink spec string (default: uncompressed)"
    )
    parser.add_argument(
        "--seeds", type=int, default=3, help="seeds per setting (default: 3)"
    )
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    table = Table("Model", "Optimizer", *map(str, SHOWN), "Bytes", "Ratio")
    table.title = "Accuracy lost by round (percentage points), and size per update"
    for model in MODELS:
        for optimizer in OPTIMIZERS:
            missing = {round_: list[float]() for round_ in SHOWN}
            sent, dense = list[int](), list[int]()
            for seed in range(options.seeds):
                baseline, *_ = train(model, optimizer, seed, "identity()")
                found, up, up_dense = train(
                    model, optimizer, seed, options.uplink, options.downlink
                )
                sent, dense = sent + up, dense + up_dense
                for round_, points in missing.items():
                    points.append(baseline[round_ - 1] - found[round_ - 1])
            table.add_row(
                model,
                optimizer,
                *(f"{fmean(points):.1f}" for points in missing.values()),
                f"{fmean(sent) / (NUM_CLIENTS // 2):,.0f}",
                f"{sum(dense) / sum(sent):.0f}x",
            )
    Console().print(table)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
