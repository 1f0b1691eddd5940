"""Accuracy and traffic of a small CNN, if four of 8 to 40 clients train in a round."""

from statistics import fmean

from .. import accuracy, federation
from ..tasks.fleet_tasks import SAMPLED_TASKS
from .cross_device import compute_ratio, list_gaps
from .policy import Setup, describe_task
from .results import TIMES, Benchmark, Figures, Results, format_mean, format_table

_SEEDS = range(100, 110)
_METHODS: dict[str, federation.Settings] = {
    "plain": None,
    "control": {"uplink": "f16()", "downlink": None},
    "default": {},
}


def measure(task: str, method: str, seed: int) -> Figures:
    """Return a run's accuracy and bytes."""
    found = accuracy.run_task(SAMPLED_TASKS[task], seed, _METHODS[method])
    return {"accuracy": found.accuracy, "up": found.bytes_up, "down": found.bytes_down}


def describe(task: str, method: str, seed: int) -> Setup | None:
    """Return the setup of a run."""
    return describe_task(SAMPLED_TASKS[task], _METHODS[method])


def list_mean_gaps(results: Results, method: str) -> list[float]:
    """Return the difference to plain Flower by seed, averaged over the tasks."""
    gaps = (list_gaps(results, task, method) for task in SAMPLED_TASKS)
    return [fmean(of_seed) for of_seed in zip(*gaps, strict=True)]


def tabulate(results: Results) -> str:
    """Return one row per task, and the mean differences."""
    methods = "control", "default"
    rows = [
        (
            f"`{task}`",
            f"{results.average('accuracy', task=task, method='plain'):.1f}%",
            *(format_mean(list_gaps(results, task, x), "+.2f") for x in methods),
            *(
                f"{compute_ratio(results, task, 'default', *links):.0f}{TIMES}"
                for links in (("up",), ("down",), ("up", "down"))
            ),
        )
        for task in SAMPLED_TASKS
    ]
    means = (format_mean(list_mean_gaps(results, x), "+.2f") for x in methods)
    rows.append(("mean", "", *means, "", "", ""))
    headings = "Task", "Plain Flower", "Noise control (pp)", "Default (pp)"
    ratios = "Uplink ratio", "Downlink ratio", "Total ratio"
    return format_table((*headings, *ratios), rows)


SAMPLED = Benchmark(
    measure,
    [
        {"task": task, "method": method, "seed": seed}
        for method in _METHODS
        for task in SAMPLED_TASKS
        for seed in _SEEDS
    ],
    tabulate,
    describe=describe,
)
