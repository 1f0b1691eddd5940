"""Accuracy and traffic on the tasks of `benchmarks.tasks.table_tasks`."""

from collections.abc import Iterable, Sequence

from .. import accuracy, federation
from ..tasks.table_tasks import FLOAT32_TASKS, FLOAT64_TASKS, TASKS
from .cross_device import compute_ratio, list_gaps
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

METHODS: dict[str, federation.Settings] = {
    "plain": None,
    "noise control": {"uplink": "f16()", "downlink": None},
    "default": {},
    "compact": {"preset": "compact"},
    "precise": {"preset": "precise"},
    "16 bits": {"uplink": "f16()", "downlink": "f16()"},
}
#: The tasks and the compressed methods by dtype. In float64, precise is the default.
_GROUPS = {
    "float64": (FLOAT64_TASKS, ("noise control", "default", "compact")),
    "float32": (FLOAT32_TASKS, ("noise control", "default", "precise", "16 bits")),
}


def measure(task: str, method: str, seed: int) -> Figures:
    """Return a run's accuracy and bytes."""
    found = accuracy.run_task(TASKS[task], seed, METHODS[method])
    return {"accuracy": found.accuracy, "up": found.bytes_up, "down": found.bytes_down}


def describe(task: str, method: str, seed: int) -> Setup | None:
    """Return the setup of a run."""
    settings = METHODS[method]
    if settings is None:
        return None
    return Setup(settings, is_small_float64=task in FLOAT64_TASKS)


def _format_cell(results: Results, task: str, method: str) -> str:
    gap = format_mean(list_gaps(results, task, method), "+.2f")
    return f"{gap} at {compute_ratio(results, task, method, 'up', 'down'):.1f}{TIMES}"


def _tabulate_group(
    results: Results, dtype: str, tasks: Iterable[str], methods: Sequence[str]
) -> str:
    rows = (
        [
            f"`{task}`",
            f"{results.average('accuracy', task=task, method='plain'):.1f}%",
            *(_format_cell(results, task, method) for method in methods),
        ]
        for task in tasks
    )
    headings = f"Task in {dtype}", "Plain Flower", *map(str.capitalize, methods)
    return format_table(headings, rows)


def tabulate(results: Results) -> str:
    """Return one table for each dtype."""
    return "\n".join(
        _tabulate_group(results, dtype, *group) for dtype, group in _GROUPS.items()
    )


TABLES = Benchmark(
    measure,
    [
        {"task": task, "method": method, "seed": seed}
        for tasks, methods in _GROUPS.values()
        for task in tasks
        for method in ("plain", *methods)
        for seed in SEEDS
    ],
    tabulate,
    describe=describe,
)
