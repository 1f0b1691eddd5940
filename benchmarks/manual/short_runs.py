"""Both presets in runs that end while the accuracy still rises steeply."""

from dataclasses import replace

from .. import accuracy
from .fine_tuning import COMPACT_LINKS, DEFAULT_LINKS, PLAIN_LINKS
from .policy import Setup, describe_task
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    Settings,
    format_mean,
    format_table,
)

#: Five rounds of "batchnorm" would measure only noise.
TASKS = "sgd", "adam", "lr_decay"
_NUM_ROUNDS = 5


def measure(task: str, seed: int, **links: str) -> Figures:
    """Return the accuracy after the last round, and the total bytes."""
    short = replace(accuracy.TASKS[task], num_rounds=_NUM_ROUNDS, evaluated_rounds=1)
    found = accuracy.run_task(short, seed, None if links == PLAIN_LINKS else links)
    return {"accuracy": found.accuracy, "bytes": found.bytes_up + found.bytes_down}


def describe(task: str, seed: int, **links: str) -> Setup | None:
    """Return the setup of a run."""
    return describe_task(accuracy.TASKS[task], None if links == PLAIN_LINKS else links)


def list_gaps(results: Results, task: str, links: Settings) -> list[float]:
    """Return a preset's accuracy minus that of plain Flower, by seed."""
    return results.subtract("accuracy", links, PLAIN_LINKS, task=task)


def compute_ratio(results: Results, task: str, links: Settings) -> float:
    """Return a preset's total compression ratio."""
    return results.divide(["bytes"], PLAIN_LINKS, links, task=task)


def tabulate(results: Results) -> str:
    """Return one row per task."""

    def format_cell(task: str, links: Settings) -> str:
        gap = format_mean(list_gaps(results, task, links), "+.1f")
        return f"{gap} at {compute_ratio(results, task, links):.0f}{TIMES}"

    rows = [
        (
            f"`{task}`",
            format_cell(task, DEFAULT_LINKS),
            format_cell(task, COMPACT_LINKS),
        )
        for task in TASKS
    ]
    return format_table(("Task", "Default", "Compact"), rows)


SHORT_RUNS = Benchmark(
    measure,
    [
        {"task": task, "seed": seed, **links}
        for task in TASKS
        for seed in SEEDS
        for links in (PLAIN_LINKS, DEFAULT_LINKS, COMPACT_LINKS)
    ],
    tabulate,
    describe=describe,
)
