"""Accuracy and traffic on the tasks of `benchmarks.tasks.fleet_tasks`."""

from .. import accuracy, federation
from ..tasks.fleet_tasks import TASKS
from .policy import Setup, describe_task
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    format_mean,
    format_table,
)

METHODS: dict[str, federation.Settings] = {
    "plain": None,
    "default": {},
    "precise": {"preset": "precise"},
    "unbiased": {"uplink": "sparse_dithering_unbiased(omega=1)", "feedback": "plain"},
}
#: The methods of each task, in addition to plain Flower and the default.
_OTHER_METHODS = {
    "shakespeare": ("unbiased",),
    "cifar10": ("unbiased",),
    "batchnorm": ("precise",),
    "batchnorm32": ("precise",),
}
#: The tasks in which FedAvg samples from 200 clients.
MAIN_TASKS = "shakespeare", "cifar10", "batchnorm", "batchnorm32"
#: The manual's names for tasks that could be mistaken for those of other benchmarks.
_LABELS = {
    "cifar10": "fleet_cnn",
    "batchnorm": "fleet_batchnorm",
    "batchnorm32": "fleet_batchnorm32",
}


def measure(task: str, method: str, seed: int) -> Figures:
    """Return a run's accuracy and bytes."""
    found = accuracy.run_task(TASKS[task], seed, METHODS[method])
    return {"accuracy": found.accuracy, "up": found.bytes_up, "down": found.bytes_down}


def describe(task: str, method: str, seed: int) -> Setup | None:
    """Return the setup of a run."""
    return describe_task(TASKS[task], METHODS[method])


def list_gaps(results: Results, task: str, method: str) -> list[float]:
    """Return a method's accuracy minus that of plain Flower, by seed."""
    return results.subtract(
        "accuracy", {"method": method}, {"method": "plain"}, task=task
    )


def compute_ratio(results: Results, task: str, method: str, *figures: str) -> float:
    """Return the sum of some sizes with plain Flower, over that with a method."""
    return results.divide(figures, {"method": "plain"}, {"method": method}, task=task)


def _list_methods(task: str) -> list[str]:
    return ["plain", "default", *_OTHER_METHODS.get(task, ())]


def _format_row(results: Results, task: str, method: str) -> list[str]:
    def format_ratio(*figures: str) -> str:
        return f"{compute_ratio(results, task, method, *figures):.1f}{TIMES}"

    return [
        f"`{_LABELS.get(task, task)}`",
        f"{results.average('accuracy', task=task, method='plain'):.1f}%",
        method,
        format_mean(list_gaps(results, task, method), "+.2f"),
        format_ratio("up"),
        format_ratio("down"),
        format_ratio("up", "down"),
    ]


def tabulate(results: Results) -> str:
    """Return one row for each task and compressed method."""
    headings = "Task", "Plain Flower", "Setting", "Difference (pp)"
    rows = (
        _format_row(results, task, method)
        for task in TASKS
        for method in _list_methods(task)
        if method != "plain"
    )
    return format_table(
        (*headings, "Uplink ratio", "Downlink ratio", "Total ratio"), rows
    )


CROSS_DEVICE = Benchmark(
    measure,
    [
        {"task": task, "method": method, "seed": seed}
        for task in TASKS
        for method in _list_methods(task)
        for seed in SEEDS[:3]
    ],
    tabulate,
    describe=describe,
)
