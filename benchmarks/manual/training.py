"""Accuracy and traffic of the defaults: the tasks of `benchmarks.accuracy`."""

from statistics import fmean

from .. import accuracy
from .policy import Setup, describe_task
from .results import (
    SEEDS,
    Benchmark,
    Figures,
    Results,
    Settings,
    format_mean,
    format_table,
    pair_runs,
)

_LONG_TASKS = {
    "many_clients": accuracy.Task(
        optimizer=accuracy.sgd(0.1, decay_after=(80,)),
        num_samples=12_000,
        num_clients=100,
        clients_per_round=10,
        num_rounds=100,
    )
}
TASKS = accuracy.TASKS | _LONG_TASKS
#: The long tasks are slow, and FedAdagrad's differences vary by 2 points between seeds.
#: Its seeds below 115 were used for tuning.
_SEEDS = {
    **dict.fromkeys(("many_clients", "rarely_sampled"), SEEDS[:3]),
    "fedadagrad": range(115, 140),
}
_DESCRIPTIONS = {
    "sgd": "",
    "adam": "Adam on the clients",
    "client_evaluation": "all clients evaluate; scores the models that they receive",
    "few_sampled": "4 of 40 clients, 30 rounds",
    "lr_decay": "digits, 3 of 6 clients, step decay over 24 rounds",
    "fedavgm": "server momentum 0.9",
    "fedavgm_short": "server momentum, 3 of 10 clients, 14 rounds",
    "fedavgm_digits": "server momentum, digits, 14 rounds",
    "fedadam": "Adam on the server",
    "fedadagrad": "`FedAdagrad()`, 10 of 20 clients; 25 seeds",
    "fedyogi": "`FedYogi()`, 10 of 20 clients",
    "fedbn": "as `batchnorm`, but each client keeps its BatchNorm layers",
    "segmentation": "Dice score of a U-Net with BatchNorm; Adam, 4 clients, 8 rounds",
    "batchnorm": "digits, a CNN with BatchNorm, 15 rounds",
    "frozen_backbone": "two thirds of the parameters frozen, Adam, 15 rounds",
    "large_model": "a model of 1.4 MB, 15 rounds",
    "large_fedavgm": "the 1.4 MB model with server momentum",
    "scaffold_appended": "SCAFFOLD, control variates after the model's arrays",
    "scaffold_in_model": "SCAFFOLD, control variates in the first model",
    "lora_svd": "digits, LoRA adapters that the server factors by SVD, 25 rounds",
    "submodels": "HeteroFL with four widths",
    "clustered": "three models, each for 4 of 12 clients",
    "rarely_sampled": "30,000 images, 10 of 1,000 clients, 100 rounds; three seeds",
    "many_clients": "12,000 images, 10 of 100 clients, 100 rounds; three seeds",
}


def measure(task: str, seed: int, *, compressed: bool) -> Figures:
    """Return a run's accuracy, bytes and CPU seconds."""
    found = accuracy.run_task(TASKS[task], seed, {} if compressed else None)
    sizes = {"up": found.bytes_up, "down": found.bytes_down}
    return {"accuracy": found.accuracy, **sizes, "seconds": found.seconds}


def describe(task: str, seed: int, *, compressed: bool) -> Setup | None:
    """Return the setup of a run."""
    return describe_task(TASKS[task], {} if compressed else None)


def list_gaps(results: Results) -> list[float]:
    """Return each task's mean accuracy minus that of plain Flower, in points."""
    return [fmean(results.subtract_plain("accuracy", task=task)) for task in TASKS]


def _select_timed_runs(task: str) -> Settings:
    """Return the settings of the pair of runs whose CPU times are compared.

    Only this pair must come from one machine, so other runs can be renewed alone.
    """
    return {"task": task, "seed": _SEEDS.get(task, SEEDS)[0]}


def compute_cpu_factor(results: Results, task: str) -> float:
    """Return a task's CPU time with compression, over that without."""
    return 1.0 / results.compute_ratio("seconds", **_select_timed_runs(task))


def list_break_even_speeds(results: Results) -> list[float]:
    """Return each task's break-even speed in Mbit/s."""
    pairs = map(_select_timed_runs, TASKS)
    return [results.compute_break_even("seconds", **pair) for pair in pairs]


def tabulate(results: Results) -> str:
    """Return one row per task, and the mean difference."""
    headings = "Task", "What differs", "Plain Flower", "Difference (pp)"
    gaps = {task: results.subtract_plain("accuracy", task=task) for task in TASKS}
    rows = [
        (
            *(f"`{task}`", _DESCRIPTIONS[task]),
            f"{results.average('accuracy', task=task, compressed=False):.1f}%",
            format_mean(gaps[task], "+.2f"),
            *results.format_ratios(task=task),
            f"{compute_cpu_factor(results, task):.1f}",
        )
        for task in TASKS
    ]
    ratios = "Uplink ratio", "Downlink ratio", "Total ratio", "Relative CPU time"
    mean = fmean(map(fmean, gaps.values()))
    table = format_table((*headings, *ratios), rows)
    return f"{table}\nThese differences average {mean:+.2f} pp.\n"


TRAINING = Benchmark(
    measure,
    pair_runs(
        {"task": task, "seed": seed}
        for task in TASKS
        for seed in _SEEDS.get(task, SEEDS)
    ),
    tabulate,
    describe=describe,
)
