"""Accuracy of the default settings against plain Flower, on short runs of many kinds.

``python -m benchmarks.accuracy`` trains each task with plain Flower and with
`Compressed`, on the same non-IID clients in the same rounds. It prints the difference
in test accuracy and the compression ratios, and exits with 1 if the accuracy bar is
missed. Every change of a default is judged by this benchmark: tune on the seeds below
100 (``--first-seed 0``), and report on the default seeds.
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from logging import WARNING, LogRecord, getLogger
from statistics import fmean

import numpy as np
import torch
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvgM, FedYogi
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn

from fl_lowrank.compare.intervals import compute_standard_error
from fl_lowrank.downlink.precision import Observations

from .federation import Federation, Outcome, Settings, Task, build_mlp, sgd
from .tasks import legacy_scaffold, methods, own_models, segmentation
from .tasks.methods import run_on_grid

#: The accuracy bar: percentage points lost on average over the tasks, and in any task.
MAX_MEAN_LOSS, MAX_TASK_LOSS = 0.4, 1.0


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


def adam(parameters: list[nn.Parameter], round_: int) -> torch.optim.Optimizer:
    """Return Adam with its default settings, without state from earlier rounds."""
    del round_
    return torch.optim.Adam(parameters)


_LARGE_MLP = partial(build_mlp, 784, 384, 128, 10)  # 1.4 MB
_MOMENTUM = partial(FedAvgM, server_momentum=0.9)
_VARIATES = Observations(has_variates=True)
_DIGITS = Task("digits", partial(build_mlp, 64, 128, 128, 10), optimizer=sgd(0.1))
TASKS = {
    "sgd": Task(),
    "adam": Task(optimizer=adam),
    "client_evaluation": Task(evaluates_on_clients=True),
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
    "scaffold_appended": Task(
        run=partial(legacy_scaffold.run, is_appended=True), observed=_VARIATES
    ),
    "scaffold_in_model": Task(
        run=partial(legacy_scaffold.run, is_appended=False), observed=_VARIATES
    ),
    "lora_svd": replace(
        _DIGITS,
        model=partial(methods.build_lora_mlp, 64, 200, 200, 10),
        local_epochs=2,
        num_rounds=25,
        num_clients=4,
        clients_per_round=4,
        run=methods.run_refactored_lora,
        observed=Observations(is_refactored=True),
    ),
    "submodels": Task(run=own_models.run_submodels),
    "clustered": Task(num_clients=12, clients_per_round=6, run=own_models.run_clusters),
    "rarely_sampled": Task(
        optimizer=sgd(0.1, decay_after=(80,)),
        num_samples=30_000,
        num_clients=1000,
        clients_per_round=10,
        num_rounds=100,
    ),
}


def run_task(task: Task, seed: int, settings: Settings) -> Outcome:
    """Train with the given settings of `Compressed`, or with plain Flower for None."""
    warnings, logger = list[str](), getLogger("flwr")

    def collect(record: LogRecord) -> bool:
        if record.levelno == WARNING and record.getMessage().startswith("Compress"):
            warnings.append(record.getMessage())
        return record.levelno > WARNING

    logger.addFilter(collect)
    try:
        outcome = (task.run or run_strategy)(Federation(task, seed), settings)
    finally:
        logger.removeFilter(collect)
    return replace(outcome, warnings=warnings)


def run_strategy(federation: Federation, settings: Settings) -> Outcome:
    """Train with the task's strategy of Flower."""
    task, model = federation.task, federation.model

    def copy_arrays(*, local: bool) -> dict[str, Tensor]:
        state = model.state_dict().items()
        return {n: x.clone() for n, x in state if n.startswith(task.local) == local}

    initial, untrained = copy_arrays(local=False), copy_arrays(local=True)
    kept = dict[int, dict[str, Tensor]]()

    def train(
        client: int, round_: int, received: dict[str, Tensor]
    ) -> dict[str, Tensor]:
        model.load_state_dict(received | kept.get(client, untrained))
        federation.train(model, client, round_)
        if task.local:
            kept[client] = copy_arrays(local=True)
        return copy_arrays(local=False)

    def score(arrays: dict[str, Tensor]) -> float:
        scores = []
        for own in kept.values() or [untrained]:
            model.load_state_dict(arrays | own)
            scores.append(federation.score(model))
        return fmean(scores)

    strategy = task.strategy(fraction_evaluate=float(task.evaluates_on_clients))
    return run_on_grid(federation, strategy, initial, train, score, settings)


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
    parser.add_argument("--local-steps", type=int, default=0, help="for all clients")
    names = "uplink", "downlink", "feedback", "preset"
    for name in names:
        parser.add_argument(f"--{name}", help="as for Compressed")
    options = parser.parse_args(arguments)
    settings = {name: vars(options)[name] for name in names if vars(options)[name]}
    seeds = range(options.first_seed, options.first_seed + options.seeds)
    torch.set_num_threads(1)
    table = Table(
        *("task", "plain\nFlower", "difference\n(points)"),
        *("uplink\nratio", "downlink\nratio", "total\nratio"),
    )
    losses, warnings = [], dict[str, str]()
    for name in options.tasks:
        print(f"Training {name} ...", file=sys.stderr)
        task = replace(TASKS[name], local_steps=options.local_steps)
        plain = [run_task(task, seed, None) for seed in seeds]
        compressed = [run_task(task, seed, settings) for seed in seeds]
        gap, row = summarize(plain, compressed)
        table.add_row(name, *row)
        losses.append(0.0 - gap)
        if texts := [text for run in compressed for text in run.warnings]:
            warnings[name] = texts[0]
    Console().print(table)
    print(
        f"Points lost: {fmean(losses):.2f} on average (at most {MAX_MEAN_LOSS}), "
        f"{max(losses):.2f} in the worst task (at most {MAX_TASK_LOSS})."
    )
    print(f"Tasks with a warning: {len(warnings)}.")
    for name, text in warnings.items():
        print(f"{name}: {text}")
    return int(fmean(losses) > MAX_MEAN_LOSS or max(losses) > MAX_TASK_LOSS)


if __name__ == "__main__":
    raise SystemExit(main())
