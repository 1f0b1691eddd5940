"""Robust aggregation with and without error feedback, and with and without an attacker.

``python -m benchmarks.robust`` trains the task ``sgd`` of `benchmarks.accuracy`. The
attacker is one of ten clients, and shifts all its labels by one class.
"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import torch
from flwr.serverapp.strategy import FedMedian, FedTrimmedAvg, Krum
from rich.console import Console
from rich.table import Table

from simulations.data import Dataset
from simulations.data.partition import Indices

from .accuracy import run_task, summarize
from .federation import Task, load_partitions

STRATEGIES = {
    "Krum": partial(Krum, num_malicious_nodes=1),
    "FedMedian": FedMedian,
    "FedTrimmedAvg": FedTrimmedAvg,
}


def load_with_attacker(task: Task, seed: int) -> tuple[Dataset, Sequence[Indices]]:
    """Return a task's data, with wrong labels on the first client."""
    data, partitions = load_partitions(task, seed)
    labels, own = data.train_y.clone(), torch.from_numpy(partitions[0])
    labels[own] = (labels[own] + 1) % (int(labels.max()) + 1)
    return replace(data, train_y=labels), partitions


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the differences to plain Flower, and the uplink's compression ratios."""
    parser = argparse.ArgumentParser("python -m benchmarks.robust", description=__doc__)
    parser.add_argument(
        "--strategies", nargs="+", choices=STRATEGIES, default=[*STRATEGIES]
    )
    parser.add_argument("--seeds", type=int, default=5, help="runs per row (5)")
    options = parser.parse_args(arguments)
    seeds = range(100, 100 + options.seeds)
    torch.set_num_threads(1)
    table = Table(
        "strategy", "attacker", "feedback", "plain Flower", "points", "uplink"
    )
    for name in options.strategies:
        for attacker, load in ("no", load_partitions), ("yes", load_with_attacker):
            task = Task(strategy=STRATEGIES[name], load=load)
            plain = [run_task(task, seed, None) for seed in seeds]
            for feedback in "ef", "plain":
                runs = [run_task(task, seed, {"feedback": feedback}) for seed in seeds]
                table.add_row(name, attacker, feedback, *summarize(plain, runs)[1][:3])
    Console().print(table)


if __name__ == "__main__":
    main()
