"""The precise preset beside the default and the noise control, on sensitive tasks."""

from statistics import fmean

from .. import accuracy, federation, limits
from ..tasks import fleet_tasks, sensitive_tasks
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
    "control": {"uplink": "f16()", "downlink": None},
    "default": {},
    "precise": {"preset": "precise"},
}
_FEDERATIONS = {
    **sensitive_tasks.TASKS,
    "segmentation": accuracy.TASKS["segmentation"],
    "shakespeare": fleet_tasks.TASKS["shakespeare"],
}
TASKS = "regression", *_FEDERATIONS
#: The tasks that are sensitive to compression.
SENSITIVE_TASKS = "regression", *sensitive_tasks.TASKS
#: The sections of the manual that show the other tasks with the default.
_SECTIONS = {"segmentation": "accuracy-and-traffic", "shakespeare": "large-fleets"}
#: The tasks that are scored by a loss; the others are scored in points.
LOSS_TASKS = "regression", "codebook"
#: This task's gaps scatter by over 0.5 points, so five seeds could not test the goal.
_LORA_SEEDS = range(SEEDS.start, SEEDS.start + 30)
#: The preset's goal: how much worse than the control it may be, and its total ratio.
_MAX_POINTS, _MAX_LOSS_PERCENT, _MIN_RATIO = 0.3, 1.5, 4.0


def measure(task: str, method: str, seed: int) -> Figures:
    """Return a run's score and bytes."""
    if task == "regression":
        score, up, down = limits.run_regression(seed, METHODS[method])
    else:
        found = accuracy.run_task(_FEDERATIONS[task], seed, METHODS[method])
        score, up, down = found.accuracy, found.bytes_up, found.bytes_down
    return {"score": score, "up": up, "down": down}


def describe(task: str, method: str, seed: int) -> Setup | None:
    """Return the setup of a run."""
    settings = METHODS[method]
    if task == "regression":
        return None if settings is None else Setup(settings)
    return describe_task(_FEDERATIONS[task], settings)


def list_gaps(results: Results, task: str, method: str) -> list[float]:
    """Return the differences to plain Flower by seed: in points, or percent of loss."""
    gaps = results.subtract("score", {"method": method}, {"method": "plain"}, task=task)
    if task not in LOSS_TASKS:
        return gaps
    losses = results.select("score", task=task, method="plain")
    return [100.0 * gap / loss for gap, loss in zip(gaps, losses, strict=True)]


def compute_ratio(results: Results, task: str, method: str) -> float:
    """Return a method's total compression ratio."""
    sizes = "up", "down"
    return results.divide(sizes, {"method": "plain"}, {"method": method}, task=task)


def meets_goal(results: Results, task: str) -> bool:
    """Return whether the precise preset is close to the control, and saves enough."""
    precise, control = (
        fmean(list_gaps(results, task, method)) for method in ("precise", "control")
    )
    if compute_ratio(results, task, "precise") < _MIN_RATIO:
        return False
    if task in LOSS_TASKS:
        return precise - control <= _MAX_LOSS_PERCENT
    return control - precise <= _MAX_POINTS


def _format_row(results: Results, task: str) -> list[str]:
    is_loss = task in LOSS_TASKS

    def format_gap(method: str) -> str:
        unit = "%" if is_loss else " pp"
        return format_mean(list_gaps(results, task, method), "+.2f") + unit

    def format_ratio(method: str) -> str:
        return f"{compute_ratio(results, task, method):.1f}{TIMES}"

    if task in SENSITIVE_TASKS:
        score = results.average("score", task=task, method="plain")
        plain = f"loss {score:#.3g}" if is_loss else f"{score:.1f}%"
        default_gap, default_ratio = format_gap("default"), format_ratio("default")
    else:
        plain = default_gap = default_ratio = f"[above](#{_SECTIONS[task]})"
    gaps = format_gap("control"), default_gap, format_gap("precise")
    return [f"`{task}`", plain, *gaps, default_ratio, format_ratio("precise")]


def tabulate(results: Results) -> str:
    """Return one row per task, and the tasks on which the preset misses its goal."""
    headings = "Task", "Plain Flower", "Noise control", "Default", "Precise"
    table = format_table(
        (*headings, "Total ratio, default", "Total ratio, precise"),
        (_format_row(results, task) for task in TASKS),
    )
    missed = " and ".join(
        f"`{task}`" for task in TASKS if not meets_goal(results, task)
    )
    scope = f"Except on {missed}" if missed else "On each task"
    return (
        f"{table}\n{scope}, `precise` is within {_MAX_POINTS} pp or "
        f"{_MAX_LOSS_PERCENT}% of the noise control, at a total ratio of at least "
        f"{_MIN_RATIO:g}{TIMES}.\n"
    )


PRECISE = Benchmark(
    measure,
    [
        {"task": task, "method": method, "seed": seed}
        for task in TASKS
        for method in METHODS
        if task in SENSITIVE_TASKS or method != "default"
        for seed in (_LORA_SEEDS if task == "lora" else SEEDS)
    ],
    tabulate,
    describe=describe,
)
