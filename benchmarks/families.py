"""The manual's spec string for each family, and importance weights against top-k.

``python -m benchmarks.families`` trains a small network on Fashion-MNIST with four
non-IID clients, each of which makes one pass over its data in each of 20 rounds. It
prints each uplink's accuracy, its test loss relative to top-k's, and its compression
ratio. The runs of one seed share their data, their batches and their initial model.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from logging import ERROR
from statistics import fmean
from typing import NamedTuple

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn

from fl_lowrank.clients import CompressionMod, build_gradient_fn
from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

from .federation import Federation, Task, build_mlp, compute_loss, sgd

UPLINKS = {
    "plain Flower": None,
    "default": "auto",
    "low-rank": "powersgd(rank=8) >> ecsq(nmse=0.01)",
    "sparse dithering": "sparse_dithering(nu=0.5)",
    "top-k": "topk(fraction=0.05) >> natural()",
    "importance": "md_weighted_greedy(fraction=0.05, limit=1.0, steps=2) >> natural()",
    "importance, defaults": "md_weighted_greedy(fraction=0.05) >> natural()",
}
TASK = Task(
    model=partial(build_mlp, 784, 96, 96, 10),
    optimizer=sgd(0.05),
    num_samples=800,
    num_clients=4,
    clients_per_round=4,
    batch_size=20,
)


class Run(NamedTuple):
    """The test accuracy in percent and the test loss of the last rounds, and bytes."""

    accuracy: float
    loss: float
    bytes_up: int


def build_app(federation: Federation) -> ClientApp:
    """Return clients that train, and compute gradients on all of their samples."""
    model, data = federation.model, federation.data

    def compute_losses(
        model: nn.Module, message: Message, context: Context
    ) -> Iterator[Tensor]:
        del message
        samples = federation.partitions[int(context.node_config["partition-id"])]
        for batch in torch.as_tensor(samples).split(federation.task.batch_size):
            loss = compute_loss(model, data.train_x[batch], data.train_y[batch])
            yield loss * len(batch)

    gradient = build_gradient_fn(model, compute_losses)
    app = ClientApp(mods=[CompressionMod(gradient=gradient)])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        client = int(context.node_config["partition-id"])
        round_ = int(message.content["config"]["server-round"])
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        federation.train(model, client, round_)
        metrics = MetricRecord({"num-examples": federation.count_examples(client)})
        content = {"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    return app


def run_uplink(task: Task, seed: int, uplink: str | None) -> Run:
    """Train with an uplink compressor, or with plain Flower for None."""
    federation, scores = Federation(task, seed), list[tuple[float, float]]()
    model, data = federation.model, federation.data

    @torch.no_grad()
    def evaluate(round_: int, arrays: ArrayRecord) -> None:
        if federation.is_scored(round_):
            model.load_state_dict(arrays.to_torch_state_dict())
            accuracy = federation.score(model)
            loss = compute_loss(model, data.test_x, data.test_y)
            scores.append((accuracy, float(loss)))

    grid = LoopbackGrid(build_app(federation), task.num_clients)
    arrays = ArrayRecord(model.state_dict())
    with quiet(ERROR):
        inner = FedAvg(fraction_evaluate=0.0, min_available_nodes=task.num_clients)
        strategy = inner if uplink is None else Compressed(inner, uplink, seed=0)
        strategy.start(grid, arrays, task.num_rounds, evaluate_fn=evaluate)
    accuracies, losses = zip(*scores, strict=True)
    return Run(fmean(accuracies), fmean(losses), grid.bytes_up)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.families",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seeds", type=int, default=5, help="runs per uplink (5)")
    parser.add_argument("--first-seed", type=int, default=100, help="first seed (100)")
    parser.add_argument("--rounds", type=int, default=20, help="rounds per run (20)")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    task = replace(TASK, num_rounds=options.rounds)
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    runs = {
        name: [run_uplink(task, seed, uplink) for seed in seeds]
        for name, uplink in UPLINKS.items()
    }
    table = Table("Uplink", "Accuracy", "Loss against top-k\nby seed", "Uplink\nratio")
    dense = sum(run.bytes_up for run in runs["plain Flower"])
    for name, own in runs.items():
        pairs = zip(own, runs["top-k"], strict=True)
        table.add_row(
            name,
            f"{fmean(run.accuracy for run in own):.1f}%",
            " ".join(f"{run.loss / top.loss - 1.0:+.1%}" for run, top in pairs),
            f"{dense / sum(run.bytes_up for run in own):.0f}x",
        )
    Console().print(table)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
