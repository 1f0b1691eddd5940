"""The README's tables of savings and costs; each row links to its evidence."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from statistics import fmean, median

from . import (
    comparison,
    deployment,
    fine_tuning,
    large_training,
    ram,
    short_runs,
    training,
)
from .results import TIMES, Results, Settings, format_mean, format_table

_Rows = Iterator[tuple[str, str]]
_TRAINING, _LARGE = "accuracy-and-traffic", "large-models"
#: The README's names for the tasks of `large_training`, with their trained parameters.
_LARGE_TASKS = {
    "cnn": "CNN, 1.1 million",
    "unet": "U-Net, 1.2 million",
    "transformer": "Last block of DINOv2, 1.8 million",
    "resnet": "Last block of ResNet-18, 4.7 million",
    large_training.EMBEDDING: "Embedding table, 1.0 million",
}
#: The task of `short_runs` that shows what a delay costs; "batchnorm" shows only noise.
_SHORT_TASK = "lr_decay"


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
        "Up to two copies per client of the largest connected fleet, within 4 GB, "
        "plus four above 16 MB; checkpoints come on top",
    )


def summarize(results: Mapping[str, Results]) -> str:
    """Return the table, from the results of each benchmark."""
    return format_table(
        ("Default settings", "Against plain Flower, on two CPU cores"),
        [*_describe_savings(results), *_describe_costs(results)],
    )


def _format_ratios(first: float, later: float) -> str:
    return f"{first:.1f}{TIMES}, then **{later:.1f}{TIMES}**"


def _describe_large_task(runs: Results, task: str) -> list[str]:
    default, plain = fine_tuning.DEFAULT_LINKS, fine_tuning.PLAIN_LINKS

    def compute_ratio(figure: str) -> float:
        sent = runs.average(figure, task=task, **default)
        return runs.average(figure, task=task, **plain) / sent

    gap = format_mean(large_training.list_gaps(runs, task, default, plain), "+.2f")
    return [
        _link(_LARGE_TASKS[task], "larger-models"),
        _format_ratios(compute_ratio("first_up"), compute_ratio("later_up")),
        _format_ratios(compute_ratio("first_down"), compute_ratio("later_down")),
        f"loss {gap}%" if task == large_training.EMBEDDING else f"{gap} points",
    ]


def _describe_gpt2(runs: Results) -> list[str]:
    compute_ratio = partial(runs.compute_ratio, model=ram.GPT2)
    return [
        _link("GPT-2, 124 million", _LARGE),
        _format_ratios(compute_ratio("up_1"), compute_ratio("up_2", "up_3")),
        _format_ratios(compute_ratio("down_1"), compute_ratio("down_2", "down_3")),
        "not measured; only three rounds",
    ]


def _describe_gpt2_time(runs: Results) -> str:
    client, server = (
        fmean(runs.subtract_plain(f"{end}_seconds", model=ram.GPT2))
        for end in ("client", "server")
    )
    speed = ram.compute_break_even(runs, ram.GPT2)
    return (
        f"With GPT-2 and two clients, a round takes {client:.0f} s more CPU time on "
        f"each client and {server:.0f} s more on the server.\n"
        f"Compression saves time there on links below about {speed:.0f} Mbit/s.\n"
    )


def _describe_fine_tuning(runs: Results) -> str:
    ratio = fine_tuning.compute_image_ratio(runs, fine_tuning.DEFAULT_LINKS)
    delay = fine_tuning.compute_delay(runs, fine_tuning.DEFAULT_LINKS)
    task = _link("fine-tune all 22 million weights", "pretrained-models")
    return (
        f"Clients that load DINOv2 themselves and {task} need\n"
        f"**{ratio:.0f}{TIMES}** less traffic over four rounds, including the first. "
        f"Their loss is at most {delay:.2f} rounds behind.\n"
    )


def summarize_large_models(results: Mapping[str, Results]) -> str:
    """Return what the defaults save in first and later rounds, and what they cost."""
    headings = (
        "Model and trained parameters",
        "Uplink: first round, later rounds",
        "Downlink: first round, later rounds",
        "Quality against plain Flower",
    )
    rows = [_describe_large_task(results["large-training"], x) for x in _LARGE_TASKS]
    paragraphs = (
        format_table(headings, [*rows, _describe_gpt2(results[_LARGE])]),
        _describe_gpt2_time(results[_LARGE]),
        _describe_fine_tuning(results["pretrained"]),
    )
    return "\n".join(paragraphs)


def _describe_short_run(runs: Results, preset: Settings) -> str:
    ratio = short_runs.compute_ratio(runs, _SHORT_TASK, preset)
    gap = format_mean(short_runs.list_gaps(runs, _SHORT_TASK, preset), "+.1f")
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
        _link(f"Only five rounds of the task `{_SHORT_TASK}`", "short-runs"),
        _describe_short_run(results["short-runs"], fine_tuning.DEFAULT_LINKS),
        _describe_short_run(results["short-runs"], fine_tuning.COMPACT_LINKS),
    ]
    headings = "Against plain Flower", "Default", '`preset="compact"`'
    return format_table(headings, [first, second, third])


#: The functions that return the tables, by the names of their blocks.
SUMMARIES = {
    "large-summary": summarize_large_models,
    "summary": summarize,
    "presets": compare_presets,
}
