"""Accuracy of the default settings against plain Flower, on short runs of many kinds.

``python -m benchmarks.accuracy`` trains each task with plain Flower and with
`Compressed`, on the same non-IID clients in the same rounds. It prints the difference
in test accuracy and the compression ratios, and exits with 1 if the accuracy bar is
missed. Every change of a default is judged by this benchmark: tune on the seeds below
100 (``--first-seed 0``), and report on the default seeds.
"""

from __future__ import annotations

import argparse
import math
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from logging import ERROR
from statistics import fmean, stdev
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvg, FedAvgM, FedYogi
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.data import Partitioning, load_dataset, partition_dataset

from . import segmentation

#: The accuracy bar: percentage points lost on average over the tasks, and in any task.
MAX_MEAN_LOSS, MAX_TASK_LOSS = 0.4, 1.0
BATCH_SIZE, DIRICHLET_ALPHA = 32, 0.5

Optimizer = Callable[[list[nn.Parameter], int], torch.optim.Optimizer]


def build_mlp(*widths: int) -> nn.Sequential:
    """Build a fully connected ReLU network."""
    layers: list[nn.Module] = [nn.Flatten()]
    for inputs, outputs in pairwise(widths):
        layers += nn.Linear(inputs, outputs), nn.ReLU()
    return nn.Sequential(*layers[:-1])


def build_batchnorm_cnn() -> nn.Module:
    """Build a convolutional network with BatchNorm for images of 8 x 8 pixels."""
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU()),
        nn.MaxPool2d(2),
        build_mlp(512, 128, 10),
    )


def build_frozen_backbone() -> nn.Module:
    """Build a network whose first layer, two thirds of the parameters, is frozen."""
    backbone = build_mlp(784, 256).requires_grad_(False)
    return nn.Sequential(backbone, nn.ReLU(), build_mlp(256, 384, 10))


def sgd(lr: float, momentum: float = 0.0, decay_after: Sequence[int] = ()) -> Optimizer:
    """Return SGD whose learning rate falls tenfold after each of the given rounds."""

    def build(parameters: list[nn.Parameter], round_: int) -> torch.optim.Optimizer:
        decays = sum(round_ > last for last in decay_after)
        return torch.optim.SGD(parameters, lr * 0.1**decays, momentum)

    return build


def adam(parameters: list[nn.Parameter], round_: int) -> torch.optim.Optimizer:
    """Return Adam with its default settings, without state from earlier rounds."""
    del round_
    return torch.optim.Adam(parameters)


def compute_loss(model: nn.Module, images: Tensor, labels: Tensor) -> Tensor:
    """Return the cross-entropy of a batch."""
    return cross_entropy(model(images), labels)


def measure_accuracy(model: nn.Module, images: Tensor, labels: Tensor) -> float:
    """Return the accuracy in percent."""
    return 100.0 * float((model(images).argmax(1) == labels).float().mean())


_SMALL_MLP = partial(build_mlp, 784, 128, 10)
_LARGE_MLP = partial(build_mlp, 784, 384, 128, 10)  # 1.4 MB
_SGD = sgd(0.03)


@dataclass(frozen=True)
class Task:
    """A federated run, whose score is the mean over its last ``evaluated_rounds``.

    Arrays whose names start with one of ``local`` are not exchanged. Each client keeps
    its own, and the score is also averaged over the clients' models.
    """

    dataset: str = "fashion-mnist"
    model: Callable[[], nn.Module] = _SMALL_MLP
    strategy: Callable[..., FedAvg] = FedAvg
    optimizer: Optimizer = _SGD
    num_samples: int = 4000
    num_clients: int = 10
    clients_per_round: int = 5
    num_rounds: int = 20
    local_epochs: int = 1
    evaluated_rounds: int = 3
    loss: Callable[[nn.Module, Tensor, Tensor], Tensor] = compute_loss
    score: Callable[[nn.Module, Tensor, Tensor], float] = measure_accuracy
    local: tuple[str, ...] = ()


_MOMENTUM = partial(FedAvgM, server_momentum=0.9)
_DIGITS = Task("digits", partial(build_mlp, 64, 128, 128, 10), optimizer=sgd(0.1))
TASKS = {
    "sgd": Task(),
    "adam": Task(optimizer=adam),
    "few_sampled": Task(
        optimizer=sgd(0.05), num_clients=40, clients_per_round=4, num_rounds=30
    ),
    "lr_decay": replace(
        _DIGITS,
        optimizer=sgd(0.05, momentum=0.9, decay_after=(8, 16)),
        num_clients=6,
        clients_per_round=3,
        num_rounds=24,
    ),
    "fedavgm": Task(strategy=_MOMENTUM),
    "fedavgm_short": Task(strategy=_MOMENTUM, clients_per_round=3, num_rounds=14),
    "fedavgm_digits": replace(_DIGITS, strategy=_MOMENTUM, num_rounds=14),
    "fedadam": Task(strategy=partial(FedAdam, eta=0.01)),
    "fedadagrad": Task(strategy=FedAdagrad, num_clients=20, clients_per_round=10),
    "fedyogi": Task(strategy=FedYogi, num_clients=20, clients_per_round=10),
    "fedbn": replace(
        _DIGITS, model=build_batchnorm_cnn, num_rounds=15, local=("1.", "4.")
    ),
    "segmentation": Task(
        model=segmentation.UNet,
        optimizer=adam,
        num_samples=1000,
        num_clients=4,
        clients_per_round=4,
        num_rounds=8,
        loss=segmentation.compute_dice_loss,
        score=segmentation.measure_dice,
    ),
    "batchnorm": replace(_DIGITS, model=build_batchnorm_cnn, num_rounds=15),
    "frozen_backbone": Task(model=build_frozen_backbone, optimizer=adam, num_rounds=15),
    "large_model": Task(model=_LARGE_MLP, num_rounds=15),
    "large_fedavgm": Task(model=_LARGE_MLP, strategy=_MOMENTUM, num_rounds=15),
}


@dataclass(frozen=True)
class Outcome:
    """A run's test accuracy in percent, the bytes of its messages, and CPU time."""

    accuracy: float
    bytes_up: int
    bytes_down: int
    seconds: float


def run_task(task: Task, seed: int, settings: Mapping[str, Any] | None) -> Outcome:
    """Train with the given settings of `Compressed`, or with plain Flower for None."""
    data = load_dataset(task.dataset, task.num_samples)
    partitioning = Partitioning(
        task.dataset, task.num_samples, "dirichlet", DIRICHLET_ALPHA, 0.0, 0, seed
    )
    partitions = partition_dataset(partitioning, task.num_clients)
    torch.manual_seed(seed)
    model = task.model()

    def copy_arrays(*, local: bool) -> dict[str, Tensor]:
        state = model.state_dict().items()
        return {n: x.clone() for n, x in state if n.startswith(task.local) == local}

    initial, untrained = ArrayRecord(copy_arrays(local=False)), copy_arrays(local=True)
    kept = dict[int, dict[str, Tensor]]()
    app = ClientApp(mods=[] if settings is None else [CompressionMod()])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        client = int(context.node_config["partition-id"])
        round_ = int(message.content["config"]["server-round"])
        received = message.content["arrays"].to_torch_state_dict()
        model.load_state_dict(received | kept.get(client, untrained))
        model.train()
        trained = [p for p in model.parameters() if p.requires_grad]
        optimizer = task.optimizer(trained, round_)
        rng = np.random.default_rng((seed, round_, client))
        for _ in range(task.local_epochs):
            samples = torch.from_numpy(rng.permutation(partitions[client]))
            for batch in samples.split(BATCH_SIZE):
                optimizer.zero_grad()
                task.loss(model, data.train_x[batch], data.train_y[batch]).backward()
                optimizer.step()
        if task.local:
            kept[client] = copy_arrays(local=True)
        metrics = MetricRecord({"num-examples": len(samples)})
        content = {"arrays": ArrayRecord(copy_arrays(local=False)), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    accuracies = list[float]()

    @torch.no_grad()
    def evaluate(round_: int, arrays: ArrayRecord) -> None:
        if round_ > task.num_rounds - task.evaluated_rounds:
            for own in kept.values() or [untrained]:
                model.load_state_dict(arrays.to_torch_state_dict() | own)
                accuracies.append(task.score(model.eval(), data.test_x, data.test_y))

    grid, begin = LoopbackGrid(app, task.num_clients), time.process_time()
    with quiet(ERROR):
        inner = _build_strategy(task, seed)
        strategy = inner if settings is None else Compressed(inner, **settings)
        strategy.start(grid, initial, task.num_rounds, evaluate_fn=evaluate)
    seconds = time.process_time() - begin
    return Outcome(fmean(accuracies), grid.bytes_up, grid.bytes_down, seconds)


def _build_strategy(task: Task, seed: int) -> FedAvg:
    """Build the task's strategy, with client sampling that depends on the seed alone.

    `Compressed` samples other clients than plain Flower does, which changes the
    accuracy of a short run by more than compression.
    """
    strategy = task.strategy(fraction_evaluate=0.0)
    configure_all = strategy.configure_train

    def configure_train(round_: int, *arguments: Any) -> Iterable[Message]:
        messages = configure_all(round_, *arguments)
        ordered = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        order = np.random.default_rng((seed, round_)).permutation(len(ordered))
        return [ordered[i] for i in order[: task.clients_per_round]]

    vars(strategy)["configure_train"] = configure_train
    return strategy


def compute_standard_error(values: Sequence[float]) -> float:
    """Return the standard error of the mean of two or more values."""
    return stdev(values) / math.sqrt(len(values))


def summarize(
    plain: Sequence[Outcome], compressed: Sequence[Outcome]
) -> tuple[float, list[str]]:
    """Return the mean accuracy difference of paired runs, and a row of the table."""
    gaps = [c.accuracy - p.accuracy for p, c in zip(plain, compressed, strict=True)]
    error = f" ± {compute_standard_error(gaps):.2f}" if len(gaps) > 1 else ""
    dense, sent = (
        np.sum([(run.bytes_up, run.bytes_down) for run in runs], axis=0)
        for runs in (plain, compressed)
    )
    ratios = *(dense / sent), dense.sum() / sent.sum()
    return fmean(gaps), [
        f"{fmean(run.accuracy for run in plain):.1f}%",
        f"{fmean(gaps):+.2f}{error}",
        *(f"{ratio:.1f}x" for ratio in ratios),
    ]


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table; return 1 if the accuracy bar is missed."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.accuracy",
        description="Compare the accuracy of Compressed with plain Flower's.",
    )
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--seeds", type=int, default=5, help="runs per task (5)")
    parser.add_argument("--first-seed", type=int, default=100, help="first seed (100)")
    names = "uplink", "downlink", "feedback"
    for name in names:
        parser.add_argument(f"--{name}", help=f"spec string for the {name}")
    options = parser.parse_args(arguments)
    settings = {name: vars(options)[name] for name in names if vars(options)[name]}
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    torch.set_num_threads(1)
    table = Table(
        *("task", "plain\nFlower", "difference\n(points)"),
        *("uplink\nratio", "downlink\nratio", "total\nratio"),
    )
    losses = []
    for name in options.tasks:
        print(f"Training {name} ...", file=sys.stderr)
        plain = [run_task(TASKS[name], seed, None) for seed in seeds]
        compressed = [run_task(TASKS[name], seed, settings) for seed in seeds]
        gap, row = summarize(plain, compressed)
        table.add_row(name, *row)
        losses.append(0.0 - gap)
    Console().print(table)
    print(
        f"Points lost: {fmean(losses):.2f} on average (at most {MAX_MEAN_LOSS}), "
        f"{max(losses):.2f} in the worst task (at most {MAX_TASK_LOSS})."
    )
    return int(fmean(losses) > MAX_MEAN_LOSS or max(losses) > MAX_TASK_LOSS)


if __name__ == "__main__":
    raise SystemExit(main())
