"""Accuracy and traffic under SecAgg+, on the tasks of `legacy_secure`."""

from .. import federation
from ..tasks import legacy_secure
from .policy import Setup
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    format_mean,
    format_table,
)

#: Flower rounds at random, so a second plain run shows the noise.
METHODS: dict[str, federation.Settings] = {"plain": None, "second": None, "default": {}}
TASKS = legacy_secure.TASKS


def _list_methods(task: str) -> list[str]:
    """Return a task's methods; the slowest task has no second plain run."""
    return [x for x in METHODS if (task, x) != (legacy_secure.PRETRAINED, "second")]


def measure(task: str, method: str, seed: int) -> Figures:
    """Return a run's accuracy and bytes."""
    accuracy, up, down = legacy_secure.train(TASKS[task], seed, METHODS[method])
    return {"accuracy": accuracy, "up": up, "down": down}


def describe(task: str, method: str, seed: int) -> Setup | None:
    """Return the setup of a run."""
    return None if METHODS[method] is None else Setup(is_secure=True)


def list_gaps(results: Results, task: str, method: str = "default") -> list[float]:
    """Return a method's accuracy minus that of plain SecAgg+, by seed."""
    sides = {"method": method}, {"method": "plain"}
    return results.subtract("accuracy", *sides, task=task)


def compute_ratio(results: Results, task: str, *figures: str) -> float:
    """Return the sum of some sizes with plain SecAgg+, over that with compression."""
    sides = {"method": "plain"}, {"method": "default"}
    return results.divide(figures, *sides, task=task)


def _format_row(results: Results, task: str) -> list[str]:
    directions = ("up",), ("down",), ("up", "down")
    noise = "not run"
    if "second" in _list_methods(task):
        noise = format_mean(list_gaps(results, task, "second"), "+.2f")
    return [
        task,
        f"{results.average('accuracy', task=task, method='plain'):.2f}%",
        noise,
        format_mean(list_gaps(results, task), "+.2f"),
        *(f"{compute_ratio(results, task, *x):.1f}{TIMES}" for x in directions),
    ]


def tabulate(results: Results) -> str:
    """Return one row per task."""
    headings = "Model", "Plain SecAgg+", "Second plain run", "Compressed"
    return format_table(
        (*headings, "Uplink ratio", "Downlink ratio", "Total ratio"),
        (_format_row(results, task) for task in TASKS),
    )


SECURE = Benchmark(
    measure,
    [
        {"task": task, "method": method, "seed": seed}
        for task in TASKS
        for method in _list_methods(task)
        for seed in SEEDS
    ],
    tabulate,
    describe=describe,
)
