"""The README's tables of savings and costs; each row links to its evidence."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import fmean, median

from . import comparison, deployment, fine_tuning, ram, short_runs, training
from .results import TIMES, Results, Settings, format_mean, format_table

_Rows = Iterator[tuple[str, str]]
_TRAINING, _LARGE = "accuracy-and-traffic", "large-models"


def _link(title: str, section: str) -> str:
    return f"[{title}](docs/benchmarks.md#{section})"


def _describe_savings(results: Mapping[str, Results]) -> _Rows:
    ratios = training.list_ratios(results["training"], "up", "down")
    yield (
        _link("Traffic", _TRAINING),
        (
            f"**{min(ratios):.0f}{TIMES} to {max(ratios):.0f}{TIMES} less** in "
            f"{len(ratios)} training tasks"
        ),
    )
    gaps = training.list_gaps(results["training"])
    yield (
        _link("Accuracy", _TRAINING),
        f"**{fmean(gaps):+.2f} percentage points** on average, "
        f"{min(gaps):+.2f} at worst",
    )
    up, _ = deployment.LINKS[0]
    plain, compressed = results["slow-links"].select("seconds", mbit_up=up)
    yield (
        _link("Slow links", "slow-links"),
        f"{compressed:.1f} s per round instead of {plain:.1f} s on a "
        f"{up} Mbit/s uplink",
    )


def _describe_costs(results: Mapping[str, Results]) -> _Rows:
    speed = median(training.list_break_even_speeds(results["training"]))
    yield (
        _link("Fast links", _TRAINING),
        f"No time saved above about {speed:.0f} Mbit/s in the median task",
    )
    factors = [1.0 / x for x in training.list_ratios(results["training"], "seconds")]
    yield (
        _link("CPU time", _TRAINING),
        f"{min(factors):.1f} to {max(factors):.1f} times as much, with brief training",
    )
    server, client = (
        1.0 / results[_LARGE].compute_ratio(f"{end}_ram", model=ram.GPT2)
        for end in ("server", "client")
    )
    yield (
        _link("RAM", _LARGE),
        f"{server:.0%} on the server and {client:.0%} on a client, with GPT-2",
    )
    yield (
        "[Client disk](docs/client-state.md)",
        "Two to three copies of the model, plus two temporary ones above 16 MB",
    )
    yield (
        "[Server disk](docs/downlink.md#cost)",
        "At most one copy per client, within 4 GB, plus four above 16 MB",
    )


def summarize(results: Mapping[str, Results]) -> str:
    """Return the table, from the results of each benchmark."""
    return format_table(
        ("Default settings", "Against plain Flower, on two CPU cores"),
        [*_describe_savings(results), *_describe_costs(results)],
    )


def _describe_worst_short_run(runs: Results, links: Settings) -> str:
    gaps = {task: short_runs.list_gaps(runs, task, links) for task in short_runs.TASKS}
    worst = min(gaps, key=lambda task: fmean(gaps[task]))
    ratio = short_runs.compute_ratio(runs, worst, links)
    gap = format_mean(gaps[worst], "+.1f")
    return f"**{ratio:.0f}{TIMES}** less traffic, {gap} points"


def compare_presets(results: Mapping[str, Results]) -> str:
    """Return what each preset saves and costs, in long and in short runs."""
    runs, tuning = results["comparison"], results["pretrained"]
    first = [_link("Training a CNN on CIFAR-10", "why-not-something-simpler")]
    for method in comparison.DEFAULT, comparison.COMPACT:
        ratio = comparison.compute_ratio(runs, "cifar10", method, "megabytes")
        gap = format_mean(comparison.list_gaps(runs, "cifar10", method), "+.1f")
        first.append(f"**{ratio:.0f}{TIMES}** less traffic, {gap} points")
    second = [_link("Fine-tuning all weights of DINOv2", "pretrained-models")]
    for links in fine_tuning.DEFAULT_LINKS, fine_tuning.COMPACT_LINKS:
        ratio = fine_tuning.compute_image_ratio(tuning, links)
        delay = fine_tuning.compute_delay(tuning, links)
        second.append(f"**{ratio:.0f}{TIMES}** less traffic, {delay:.2f} rounds behind")
    third = [
        _link("Only five rounds: the worst of four tasks", "short-runs"),
        _describe_worst_short_run(results["short-runs"], fine_tuning.DEFAULT_LINKS),
        _describe_worst_short_run(results["short-runs"], fine_tuning.COMPACT_LINKS),
    ]
    headings = "Against plain Flower", "Default", '`preset="compact"`'
    return format_table(headings, [first, second, third])


#: The functions that return the tables, by the names of their blocks.
SUMMARIES = {"summary": summarize, "presets": compare_presets}
