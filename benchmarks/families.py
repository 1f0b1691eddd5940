"""The manual's spec string for each family, and what lower ranks and fractions cost.

``python -m benchmarks.families`` trains small networks on non-IID Fashion-MNIST. In the
task ``sites``, four clients train in each of 20 rounds. In ``sampled-sgd`` and
``sampled-adam``, 5 of 25 unbalanced clients train in each of 15 rounds, so a client
trains three times on average. A client makes one pass over its data per round.

The tables have each uplink's accuracy, its difference to plain Flower in percentage
points, the ledger's mean NMSE, and the compression ratio. The runs of one seed share
their data, their sampled clients, their batches and their initial model.
"""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from logging import ERROR
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Strategy
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn

from fl_lowrank.clients import CompressionMod, build_gradient_fn
from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.data import Dataset, load_dataset
from simulations.data.partition import Indices

from .federation import DIRICHLET_ALPHA, Federation, Task, build_mlp, compute_loss, sgd

_GREEDY = "md_weighted_greedy(fraction={}, limit=1.0, steps=2) >> natural()"
_UNBIASED = "md_stochastic(fraction={}, steps=2) >> natural_stochastic()"
#: Every task runs these uplinks.
UPLINKS = {
    "plain Flower": None,
    "default": "auto",
    "low-rank": "powersgd(rank=8) >> ecsq(nmse=0.01)",
    "low-rank, rank 2": "powersgd(rank=2) >> ecsq(nmse=0.01)",
    "sparse dithering": "sparse_dithering(nu=0.5)",
    "importance": _GREEDY.format(0.3),
    "importance, 5%": _GREEDY.format(0.05),
}
_AGAINST_TOP_K = {
    "importance, 5%, defaults": "md_weighted_greedy(fraction=0.05) >> natural()",
    "top-k, 5%": "topk(fraction=0.05) >> natural()",
}
_WITHOUT_FEEDBACK = {
    "unbiased, 15%": _UNBIASED.format(0.15),
    "unbiased, 5%": _UNBIASED.format(0.05),
}


def load_unbalanced(task: Task, seed: int) -> tuple[Dataset, Sequence[Indices]]:
    """Return images of half the side length, and clients of log-normal sizes.

    The median client has 120 samples, which it draws with its own class preferences.
    """
    data = load_dataset(task.dataset, task.num_samples)
    rng = np.random.default_rng(seed)
    sizes = rng.lognormal(np.log(120), 0.7, task.num_clients).astype(int).clip(3, 800)
    partitions = []
    for size in sizes:
        preferences = rng.dirichlet([DIRICHLET_ALPHA] * data.num_classes)
        weights = preferences[data.train_y.numpy()]
        weights /= weights.sum()
        partitions.append(rng.choice(len(weights), size, replace=False, p=weights))
    shrink = nn.AvgPool2d(2)
    data = replace(data, train_x=shrink(data.train_x), test_x=shrink(data.test_x))
    return data, partitions


TASK = Task(
    model=partial(build_mlp, 784, 96, 96, 10),
    optimizer=sgd(0.05),
    num_samples=800,
    num_clients=4,
    clients_per_round=4,
    batch_size=20,
)
_SAMPLED_SGD = Task(
    model=partial(build_mlp, 196, 96, 96, 10),
    optimizer=sgd(0.05),
    num_samples=20_000,
    num_clients=25,
    clients_per_round=5,
    num_rounds=15,
    load=load_unbalanced,
)
_SAMPLED_ADAM = replace(
    _SAMPLED_SGD, optimizer=lambda parameters, _: torch.optim.Adam(parameters, 1e-3)
)
#: Each task with its uplinks.
TASKS = {
    "sites": (TASK, UPLINKS | _AGAINST_TOP_K),
    "sampled-sgd": (_SAMPLED_SGD, UPLINKS | _WITHOUT_FEEDBACK),
    "sampled-adam": (_SAMPLED_ADAM, UPLINKS | _WITHOUT_FEEDBACK),
}


class Run(NamedTuple):
    """The last rounds' test accuracy in percent and loss, bytes, and NMSE by round."""

    accuracy: float
    loss: float
    bytes_up: int
    errors: Sequence[float] = ()


class SeededFedAvg(FedAvg):
    """Trains the clients that the federation samples, with or without compression."""

    def __init__(self, federation: Federation, node_ids: Sequence[int]) -> None:
        super().__init__(fraction_evaluate=0.0, min_available_nodes=len(node_ids))
        self._sample_clients = federation.sample_clients
        self._node_ids = node_ids

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> list[Message]:
        """Return the messages to the round's clients."""
        sampled = {self._node_ids[i] for i in self._sample_clients(server_round)}
        messages = super().configure_train(server_round, arrays, config, grid)
        return [m for m in messages if m.metadata.dst_node_id in sampled]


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
        strategy: Strategy = SeededFedAvg(federation, grid.node_ids)
        if uplink is not None:
            feedback = "plain" if uplink in _WITHOUT_FEEDBACK.values() else "ef"
            strategy = Compressed(strategy, uplink, feedback=feedback, seed=0)
        strategy.start(grid, arrays, task.num_rounds, evaluate_fn=evaluate)
    accuracies, losses = zip(*scores, strict=True)
    rows = strategy.ledger.rounds() if isinstance(strategy, Compressed) else []
    errors = [row["nmse"] for row in rows if "nmse" in row]
    return Run(fmean(accuracies), fmean(losses), grid.bytes_up, errors)


def build_table(title: str, runs: Mapping[str, Sequence[Run]]) -> Table:
    """Tabulate the runs of each uplink, which has one run for each seed."""
    headers = (
        "Accuracy",
        "Points",
        "Range of\nthe seeds",
        "Loss",
        "NMSE",
        "Uplink\nratio",
    )
    table = Table("Uplink", *headers, title=title, padding=(0, 0, 0, 1))
    plain = runs["plain Flower"]
    dense = sum(run.bytes_up for run in plain)
    for name, own in runs.items():
        points = [a.accuracy - b.accuracy for a, b in zip(own, plain, strict=True)]
        errors = [nmse for run in own for nmse in run.errors]
        table.add_row(
            name,
            f"{fmean(run.accuracy for run in own):.1f}%",
            f"{fmean(points):+.1f}",
            f"{min(points):+.1f} to {max(points):+.1f}",
            f"{fmean(run.loss for run in own):.3f}",
            f"{fmean(errors):.2f}" if errors else "-",
            f"{dense / sum(run.bytes_up for run in own):.0f}x",
        )
    return table


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table for each task."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.families",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seeds", type=int, default=5, help="runs per uplink (5)")
    parser.add_argument("--first-seed", type=int, default=100, help="first seed (100)")
    parser.add_argument("--rounds", type=int, help="rounds per run (the task's own)")
    parser.add_argument(
        "--tasks", nargs="+", choices=TASKS, default=list(TASKS), help="tasks (all)"
    )
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    for title in options.tasks:
        task, uplinks = TASKS[title]
        task = replace(task, num_rounds=options.rounds or task.num_rounds)
        runs = {
            name: [run_uplink(task, seed, uplink) for seed in seeds]
            for name, uplink in uplinks.items()
        }
        Console().print(build_table(title, runs))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
