"""Accuracy and traffic of the defaults on the tasks of `tasks.large_tasks`."""

from collections import Counter
from statistics import fmean

from fl_lowrank.defaults import AUTO, DEFAULT_UPLINK

from .. import accuracy
from ..tasks.large_tasks import TASKS
from .fine_tuning import DEFAULT_LINKS, PLAIN_LINKS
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

#: A spec string that is written out gets no bit limit.
UNLIMITED_LINKS = {"uplink": DEFAULT_UPLINK, "downlink": AUTO}
#: Shows how far runs drift apart by rounding alone.
_CONTROL_LINKS = {"uplink": "f16()", "downlink": "none"}
#: The tasks that are scored in points, and the one that is scored by its loss.
NETWORKS, EMBEDDING = ("cnn", "resnet", "unet", "transformer"), "embedding"
#: These are also trained without compression.
_MAIN_TASKS = *NETWORKS, EMBEDDING
#: The sizes that a run measures, and the headings of their ratios.
_RATIOS = {
    "first_up": "First uplink ratio",
    "later_up": "Later uplink ratio",
    "first_down": "First downlink ratio",
    "later_down": "Later downlink ratio",
}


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


def describe(task: str, seed: int, **links: str) -> Setup | None:
    """Return the setup of a run."""
    return describe_task(TASKS[task], None if links == PLAIN_LINKS else links)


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


def compute_total_ratio(results: Results, task: str) -> float:
    """Return the default's compression ratio over both directions and all rounds."""
    return results.divide(_RATIOS, PLAIN_LINKS, DEFAULT_LINKS, task=task)


def _describe_bit_limit(results: Results) -> str:
    """Say what the bit limit saves and costs on the `NETWORKS`."""
    factors = [
        results.divide(["later_up"], UNLIMITED_LINKS, DEFAULT_LINKS, task=task)
        for task in NETWORKS
    ]
    gaps = {x: list_gaps(results, x, DEFAULT_LINKS, UNLIMITED_LINKS) for x in NETWORKS}
    worst = min(gaps, key=lambda task: fmean(gaps[task]))
    mean = format_mean(list_mean_gaps(results), "+.2f")
    return (
        "On the first four tasks, the "
        "[bit limit](../development/how-it-works.md#the-bit-limit) makes "
        f"later updates {min(factors):.1f} to {max(factors):.1f} times smaller.\n"
        f"The limit changes the score by {mean} pp on average, and by "
        f"{format_mean(gaps[worst], '+.2f')} pp on `{worst}`.\n"
    )


def tabulate(results: Results) -> str:
    """Return a table against plain Flower, and the effect of the bit limit."""

    def format_gap(task: str, links: Settings) -> str:
        gap = format_mean(list_gaps(results, task, links, PLAIN_LINKS), "+.2f")
        return f"loss {gap}%" if task == EMBEDDING else gap

    def format_ratio(task: str, figure: str) -> str:
        ratio = results.divide([figure], PLAIN_LINKS, DEFAULT_LINKS, task=task)
        return f"{ratio:.1f}{TIMES}"

    def format_score(task: str) -> str:
        score = results.average("score", task=task, **PLAIN_LINKS)
        return f"loss {score:.3f}" if task == EMBEDDING else f"{score:.1f}%"

    headings = "Task", "Plain Flower", "`f16()` (pp)", "Default (pp)"
    rows = (
        (
            f"`{task}`",
            format_score(task),
            format_gap(task, _CONTROL_LINKS),
            format_gap(task, DEFAULT_LINKS),
            *(format_ratio(task, figure) for figure in _RATIOS),
            f"{compute_total_ratio(results, task):.1f}{TIMES}",
        )
        for task in _MAIN_TASKS
    )
    table = format_table((*headings, *_RATIOS.values(), "Total ratio"), rows)
    return f"{table}\n{_describe_bit_limit(results)}"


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
    describe=describe,
)
