"""The README's results, round times and costs; each links to its evidence."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean

from . import (
    cross_device,
    deployment,
    fine_tuning,
    large_deployment,
    large_training,
    ram,
    short_runs,
    training,
)
from .fine_tuning import DEFAULT_LINKS, PLAIN_LINKS
from .results import TIMES, Results, Settings, format_table


def _link(title: str, section: str) -> str:
    return f"[{title}](docs/benchmarks.md#{section})"


def _format_range(values: Sequence[float], spec: str, unit: str = "") -> str:
    """Format the smallest and the largest value, or one value if they look the same."""
    ends = (f"{value:{spec}}{unit}" for value in (min(values), max(values)))
    return " to ".join(dict.fromkeys(ends))


def _format_row(title: str, ratios: Sequence[float], quality: str) -> list[str]:
    return [title, f"**{_format_range(ratios, '.0f', TIMES)}**", quality]


def _format_points(gaps_by_task: Sequence[Sequence[float]]) -> str:
    return f"{_format_range([fmean(gaps) for gaps in gaps_by_task], '+.2f')} points"


def _describe_large_models(runs: Results) -> list[str]:
    tasks = large_training.NETWORKS
    gaps = [
        large_training.list_gaps(runs, x, DEFAULT_LINKS, PLAIN_LINKS) for x in tasks
    ]
    return _format_row(
        _link("A few sites with a large model", "training-large-models")
        + ": networks of 1 to 5 million weights, 6 to 12 rounds",
        [large_training.compute_total_ratio(runs, task) for task in tasks],
        _format_points(gaps),
    )


def _describe_fine_tuning(runs: Results) -> list[str]:
    return _format_row(
        _link("Fine-tuning from a common checkpoint", "pretrained-models")
        + ": 22 million weights, 4 rounds",
        [fine_tuning.compute_image_ratio(runs, DEFAULT_LINKS)],
        f"loss {fine_tuning.compute_loss_change(runs, DEFAULT_LINKS):+.1%}",
    )


def _describe_large_fleets(runs: Results) -> list[str]:
    tasks = cross_device.MAIN_TASKS
    return _format_row(
        _link("A large fleet", "large-fleets") + ": 4 or 5 of 200 clients, 60 rounds",
        [cross_device.compute_ratio(runs, x, "default", "up", "down") for x in tasks],
        _format_points([cross_device.list_gaps(runs, x, "default") for x in tasks]),
    )


def _describe_short_runs(runs: Results) -> list[str]:
    tasks = short_runs.TASKS
    return _format_row(
        _link("A short run", "short-runs") + ": small models, 5 rounds",
        [short_runs.compute_ratio(runs, task, DEFAULT_LINKS) for task in tasks],
        _format_points([short_runs.list_gaps(runs, x, DEFAULT_LINKS) for x in tasks]),
    )


def summarize_results(results: Mapping[str, Results]) -> str:
    """Return the total ratio and the difference in quality, by kind of federation."""
    return format_table(
        ("Federation", "Total ratio", "Quality against plain Flower"),
        [
            _describe_large_models(results["large-training"]),
            _describe_fine_tuning(results["pretrained"]),
            _describe_large_fleets(results["cross-device"]),
            _describe_short_runs(results["short-runs"]),
        ],
    )


def _compare_seconds(runs: Results, setup: Settings, rounds: tuple[int, ...]) -> str:
    plain, compressed = (
        large_deployment.list_by_round(
            runs, "seconds", rounds, {**setup, "compressed": flag}
        )
        for flag in (False, True)
    )
    return f"{fmean(compressed):.0f} s instead of {fmean(plain):.0f} s"


def summarize_round_times(results: Mapping[str, Results]) -> str:
    """Return a list of the measured round times, against those of plain Flower."""
    runs, lines = results["large-deployment"], []
    for setup in large_deployment.SETUPS:
        first = _compare_seconds(runs, setup, large_deployment.FIRST)
        later = _compare_seconds(runs, setup, large_deployment.LATER)
        label = large_deployment.describe_setup(setup)
        lines.append(f"- {label}: **{later}**; in the first round, {first}.\n")
    up, _ = deployment.LINKS[0]
    plain, compressed = results["slow-links"].select("seconds", mbit_up=up)
    return (
        f"{''.join(lines)}\nWith a {_link('small CNN', 'slow-links')} on a {up} Mbit/s "
        f"uplink, a round takes **{compressed:.1f} s instead of {plain:.1f} s**.\n"
    )


def summarize_costs(results: Mapping[str, Results]) -> str:
    """Return a list of what the defaults cost."""
    ratios = training.list_ratios(results["training"], "seconds")
    factors = _format_range([1.0 / ratio for ratio in ratios], ".1f")
    server, client = (
        1.0 / results["large-models"].compute_ratio(f"{end}_ram", model=ram.GPT2)
        for end in ("server", "client")
    )
    return (
        f"- {_link('CPU time', 'accuracy-and-traffic')}: {factors} times that of plain "
        "Flower, if clients train only briefly.\n"
        f"- {_link('RAM', 'ram-and-cpu-time')}: with GPT-2, {server:.0%} of plain "
        f"Flower's on the server, and {client:.0%} on a client.\n"
    )


#: The functions that return the README's figures, by the names of their blocks.
SUMMARIES = {
    "summary": summarize_results,
    "round-times": summarize_round_times,
    "costs": summarize_costs,
}
