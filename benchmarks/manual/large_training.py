"""Accuracy and traffic of the defaults on the tasks of `benchmarks.large_tasks`."""

from __future__ import annotations

from collections import Counter
from statistics import fmean

from fl_lowrank.defaults import AUTO, DEFAULT_UPLINK

from .. import accuracy
from ..large_tasks import TASKS
from .fine_tuning import DEFAULT_LINKS, PLAIN_LINKS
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

#: A spec string that is written out gets no bit limit.
UNLIMITED_LINKS = {"uplink": DEFAULT_UPLINK, "downlink": AUTO}
#: Shows how far runs drift apart by rounding alone.
_CONTROL_LINKS = {"uplink": "f16()", "downlink": "none"}
#: The tasks that are scored in points, and the one that is scored by its loss.
NETWORKS, EMBEDDING = ("cnn", "resnet", "unet", "transformer"), "embedding"
#: These are also trained without compression.
_MAIN_TASKS = *NETWORKS, EMBEDDING


def measure(task: str, seed: int, **links: str) -> Figures:
    """Return a run's score, and the bytes of each client's first and later rounds."""
    found = accuracy.run_task(
        TASKS[task], seed, None if links == PLAIN_LINKS else links
    )
    sizes, trained = Counter[str](), set[int]()
    for call in found.calls:
        when = "later" if call.client in trained else "first"
        sizes.update({f"{when}_up": call.bytes_up, f"{when}_down": call.bytes_down})
        if call.kind == "train":
            trained.add(call.client)
    return {"score": found.accuracy, **sizes, "seconds": found.seconds}


def list_gaps(
    results: Results, task: str, links: Settings, baseline: Settings
) -> list[float]:
    """Return the differences by seed: in points, or in percent of a loss."""
    gaps = results.subtract("score", links, baseline, task=task)
    if task != EMBEDDING:
        return gaps
    loss = results.average("score", task=task, **baseline)
    return [100.0 * gap / loss for gap in gaps]


def list_mean_gaps(results: Results) -> list[float]:
    """Return the points that the bit limit gains on the `NETWORKS`, by seed."""
    gaps = (list_gaps(results, x, DEFAULT_LINKS, UNLIMITED_LINKS) for x in NETWORKS)
    return [fmean(of_seed) for of_seed in zip(*gaps, strict=True)]


def tabulate(results: Results) -> str:
    """Return a table against plain Flower, and one against the run without a limit."""

    def format_gap(task: str, links: Settings, baseline: Settings) -> str:
        gap = format_mean(list_gaps(results, task, links, baseline), "+.2f")
        return f"loss {gap}%" if task == EMBEDDING else gap

    def format_ratio(task: str, figure: str, baseline: Settings) -> str:
        sent = results.average(figure, task=task, **DEFAULT_LINKS)
        return f"{results.average(figure, task=task, **baseline) / sent:.1f}{TIMES}"

    def format_score(task: str) -> str:
        score = results.average("score", task=task, **PLAIN_LINKS)
        return f"loss {score:.3f}" if task == EMBEDDING else f"{score:.1f}%"

    ratios = {
        "first_up": "First uplink ratio",
        "later_up": "Later uplink ratio",
        "first_down": "First downlink ratio",
        "later_down": "Later downlink ratio",
    }
    against_plain = format_table(
        ("Task", "Plain Flower", "`f16()` (pp)", "Default (pp)", *ratios.values()),
        (
            (
                f"`{task}`",
                format_score(task),
                format_gap(task, _CONTROL_LINKS, PLAIN_LINKS),
                format_gap(task, DEFAULT_LINKS, PLAIN_LINKS),
                *(format_ratio(task, figure, PLAIN_LINKS) for figure in ratios),
            )
            for task in _MAIN_TASKS
        ),
    )
    against_unlimited = format_table(
        ("Task", "Effect of the bit limit (pp)", "Later uplink is smaller by"),
        (
            (
                f"`{task}`",
                format_gap(task, DEFAULT_LINKS, UNLIMITED_LINKS),
                format_ratio(task, "later_up", UNLIMITED_LINKS),
            )
            for task in TASKS
        ),
    )
    mean = format_mean(list_mean_gaps(results), "+.2f")
    return (
        f"{against_plain}\n{against_unlimited}\n"
        f"The limit's mean effect on the first four tasks is {mean} pp.\n"
    )


LARGE_TRAINING = Benchmark(
    measure,
    [
        {"task": task, "seed": seed, **links}
        for task in TASKS
        for seed in SEEDS[:3]
        for links in (PLAIN_LINKS, _CONTROL_LINKS, UNLIMITED_LINKS, DEFAULT_LINKS)
        if task in _MAIN_TASKS or links in (UNLIMITED_LINKS, DEFAULT_LINKS)
    ],
    tabulate,
)
