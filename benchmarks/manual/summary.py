"""The headline results, round times and costs; each links to its evidence."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from statistics import fmean

from ..tasks.fleet_tasks import SAMPLED_TASKS
from . import (
    cross_device,
    deployment,
    families_long,
    fine_tuning,
    fresh_processes,
    large_training,
    precise,
    ram,
    secure,
    short_runs,
    tables,
    training,
    whole_runs,
)
from .fine_tuning import DEFAULT_LINKS, PLAIN_LINKS
from .losses import MAX_POINTS_LOST, SCORES, list_losses, summarize_losses
from .results import SEEDS, TIMES, Results, Settings, format_table

_LOSSES = "where-the-default-loses-accuracy"
_HEADER = "Federation", "Total ratio", "Quality against plain Flower"


def _link(title: str, section: str, folder: str = "docs/") -> str:
    return f"[{title}]({folder}benchmarks.md#{section})"


def _format_range(values: Sequence[float], spec: str, unit: str = "") -> str:
    """Format the smallest and the largest value, or one value if they look the same."""
    ends = (f"{value:{spec}}{unit}" for value in (min(values), max(values)))
    return " to ".join(dict.fromkeys(ends))


def _format_row(title: str, ratios: Sequence[float], quality: str) -> list[str]:
    spec = ".1f" if min(ratios) < 2.0 else ".0f"
    return [title, f"**{_format_range(ratios, spec, TIMES)}**", quality]


def _format_points(gaps_by_task: Sequence[Sequence[float]]) -> str:
    return f"{_format_range([fmean(gaps) for gaps in gaps_by_task], '+.2f')} points"


def _format_loss(percent: float) -> str:
    """Format a change of the loss in words, since a minus means worse in other rows."""
    return f"{abs(percent):.1f}% {'lower' if percent < 0.0 else 'higher'} loss"


def _describe_large_models(runs: Results, title: str) -> list[str]:
    tasks = large_training.NETWORKS
    gaps = [
        large_training.list_gaps(runs, x, DEFAULT_LINKS, PLAIN_LINKS) for x in tasks
    ]
    return _format_row(
        title,
        [large_training.compute_total_ratio(runs, task) for task in tasks],
        _format_points(gaps),
    )


def _describe_embedding(runs: Results) -> list[str]:
    gaps = large_training.list_gaps(runs, "embedding", DEFAULT_LINKS, PLAIN_LINKS)
    return _format_row(
        "The same, with an embedding table",
        [large_training.compute_total_ratio(runs, "embedding")],
        _format_loss(fmean(gaps)),
    )


def _describe_fine_tuning(runs: Results, title: str, settings: Settings) -> list[str]:
    return _format_row(
        title,
        [fine_tuning.compute_image_ratio(runs, settings)],
        _format_loss(100.0 * fine_tuning.compute_loss_change(runs, settings)),
    )


def _describe_default(runs: Results, title: str, tasks: Collection[str]) -> list[str]:
    return _format_row(
        title,
        [cross_device.compute_ratio(runs, x, "default", "up", "down") for x in tasks],
        _format_points([cross_device.list_gaps(runs, x, "default") for x in tasks]),
    )


def _describe_short_runs(runs: Results, title: str) -> list[str]:
    tasks = short_runs.TASKS
    return _format_row(
        title,
        [short_runs.compute_ratio(runs, task, DEFAULT_LINKS) for task in tasks],
        _format_points([short_runs.list_gaps(runs, x, DEFAULT_LINKS) for x in tasks]),
    )


def _describe_sensitive(runs: Results, title: str, method: str) -> list[str]:
    tasks = precise.SENSITIVE_TASKS
    gaps = {task: precise.list_gaps(runs, task, method) for task in tasks}
    points = [x for task, x in gaps.items() if task not in precise.LOSS_TASKS]
    losses = [fmean(gaps[task]) for task in precise.LOSS_TASKS]
    return _format_row(
        title,
        [precise.compute_ratio(runs, task, method) for task in tasks],
        f"{_format_points(points)}; up to {_format_loss(max(losses))}",
    )


def _describe_secure(runs: Results, title: str) -> list[str]:
    return _format_row(
        title,
        [secure.compute_ratio(runs, task, "up", "down") for task in secure.TASKS],
        _format_points([secure.list_gaps(runs, task) for task in secure.TASKS]),
    )


def summarize_results(results: Mapping[str, Results]) -> str:
    """Return the total ratio and the difference in quality, by kind of federation."""
    link = partial(_link, folder="")
    rows = [
        _describe_large_models(
            results["large-training"],
            link("A few sites", "training-large-models")
            + ": networks of 1 to 5 million weights",
        ),
        _describe_embedding(results["large-training"]),
        _describe_fine_tuning(
            results["pretrained"],
            link("Fine-tuning", "pretrained-models") + ": 22 million weights, 4 rounds",
            fine_tuning.DOWNLOADING,
        ),
        _describe_fine_tuning(
            results["pretrained"],
            "The same, with `initial_arrays`",
            fine_tuning.LOADING,
        ),
        _describe_default(
            results["sampled"],
            link("Sampled clients", "sampled-clients") + ": four per round",
            SAMPLED_TASKS,
        ),
        _describe_default(
            results["cross-device"],
            link("A large fleet", "large-fleets") + ": 4 or 5 of 200 clients",
            cross_device.MAIN_TASKS,
        ),
        _describe_short_runs(
            results["short-runs"],
            link("A short run", "short-runs") + ": small models, 5 rounds",
        ),
        _describe_sensitive(
            results["precise"],
            link("Tasks that need high precision", "the-precise-preset"),
            "default",
        ),
        _describe_sensitive(
            results["precise"], 'The same, with `preset="precise"`', "precise"
        ),
        _describe_default(
            results["tables"],
            link("Unstandardized tabular data", "models-on-tables")
            + ": small float64 models",
            tables.FLOAT64_TASKS,
        ),
        _describe_default(
            results["tables"],
            link("Unstandardized tabular data", "models-on-tables")
            + ": MLPs on a synthetic table",
            tables.FLOAT32_TASKS,
        ),
        _describe_secure(
            results["secure"],
            link("Secure aggregation", "secure-aggregation")
            + ", against plain SecAgg+",
        ),
    ]
    return format_table(_HEADER, rows)


def list_typical_results(
    results: Mapping[str, Results],
) -> dict[str, tuple[float, float]]:
    """Return the total ratio and difference of each task in the README's opening."""
    found, sites = {}, results["large-training"]
    for task in large_training.NETWORKS:
        gaps = large_training.list_gaps(sites, task, DEFAULT_LINKS, PLAIN_LINKS)
        found[task] = large_training.compute_total_ratio(sites, task), fmean(gaps)
    for runs, tasks in (
        (results["sampled"], SAMPLED_TASKS),
        (results["cross-device"], cross_device.MAIN_TASKS),
    ):
        for task in tasks:
            ratio = cross_device.compute_ratio(runs, task, "default", "up", "down")
            found[task] = ratio, fmean(cross_device.list_gaps(runs, task, "default"))
    for task in whole_runs.TASKS:
        ratio, gaps = whole_runs.compare_row(results["whole-runs"], task)
        found[task] = ratio, fmean(gaps)
    return found


def summarize_typical_saving(results: Mapping[str, Results]) -> str:
    """Return the README's opening, with the ratios of the tasks that keep its bound."""
    typical = list_typical_results(results).values()
    ratios = [ratio for ratio, gap in typical if -gap <= MAX_POINTS_LOST]
    return (
        "fl-lowrank compresses federated learning with [Flower](https://flower.ai). "
        "Neural networks [typically](docs/benchmarks.md#summary) train with "
        f"**{_format_range(ratios, '.0f', TIMES)} "
        f"less traffic**, within {MAX_POINTS_LOST} percentage "
        "points of their uncompressed accuracy. "
        f"{_link('Some apps lose more', _LOSSES)}.\n"
    )


def summarize_families(results: Mapping[str, Results]) -> str:
    """Return the README's table of the three families."""
    headings = "Method", "Accuracy", "Total ratio"
    return families_long.tabulate(results["families-long"], headings)


def summarize_default(results: Mapping[str, Results]) -> str:
    """Return the README's table of the default on two well-known tasks."""
    rows = []
    for title, name, task, sizes in (
        ("`niid-bench`", "whole-runs", "niid-bench", "bytes"),
        ("CIFAR-10", "comparison", "cifar10", "megabytes"),
    ):
        runs, scores = results[name], SCORES[name]
        own, plain = ({"task": task, **side} for side in scores.sides)
        rows.append(
            [
                _link(title, scores.link.removeprefix("#")),
                _format_range(runs.list_values("seed", own), "d"),
                *(f"{runs.average(scores.figure, **x):.1f}%" for x in (plain, own)),
                f"{runs.divide([sizes], plain, own):.0f}{TIMES}",
            ]
        )
    headings = "Task", "Seeds", "Uncompressed", "Default", "Total ratio"
    return format_table(headings, rows)


def summarize_round_times(results: Mapping[str, Results]) -> str:
    """Return the README's sentence on a round's duration on the slowest link."""
    up, down = min(deployment.LINKS)
    plain, own = results["slow-links"].select("seconds", mbit_up=up)
    return (
        f"At {up}/{down} Mbit/s (up/down), a CNN's "
        f"{_link('deployed round', 'slow-links')} took **{own:.0f} s instead of "
        f"{plain:.0f} s** in one run. On fast links, small models take longer.\n"
    )


def summarize_main_costs(results: Mapping[str, Results]) -> str:
    """Return the README's items on the worst loss of accuracy, and on the CPU time."""
    worst = -min(map(fmean, list_losses(results).values()))
    brief = _format_range(training.list_cpu_factors(results["training"]), ".1f")
    cnn = results["comparison"].divide(
        ["seconds"], *SCORES["comparison"].sides, task="cifar10", seed=SEEDS[0]
    )
    return (
        f"- The default's {_link('worst measured loss', _LOSSES)} is "
        f"**{worst:.2f} points**, on a synthetic table with unscaled columns.\n"
        f"- With brief local training, a run takes **{brief} times** the uncompressed "
        f"{_link('CPU time', 'accuracy-and-traffic')}; the CIFAR-10 run above "
        f"takes {cnn:.1f} times as long.\n"
    )


def summarize_costs(results: Mapping[str, Results]) -> str:
    """Return a list of what the defaults cost."""
    server, client = (
        1.0 / results["large-models"].compute_ratio(f"{end}_ram", model=ram.GPT2)
        for end in ("server", "client")
    )
    cpu_time = _link("CPU time", "accuracy-and-traffic", "../")
    return (
        f"- {cpu_time}: several times that of plain Flower, if clients train only "
        "briefly.\n"
        f"- {_link('RAM', 'ram-and-cpu-time', '../')}: in a run with GPT-2, the "
        f"server's peak RAM was {server:.0%} of the peak with plain Flower. A client's "
        f"peak RAM was {client:.0%} of the peak with plain Flower.\n"
        f"- {_describe_import_cost(results['fresh-processes'])}\n"
    )


def _describe_import_cost(runs: Results) -> str:
    app = fresh_processes.APPS["NumPy app"]
    (added,) = runs.subtract_plain("cpu_seconds", **app)
    mbit = runs.compute_break_even("cpu_seconds", **app)
    millions = 10.0 / mbit * fresh_processes.count_weights(app) / 1e6
    return (
        f"{_link('Importing PyTorch', 'a-new-process-for-each-message', '../')}: on a "
        f"SuperNode, an app that does not use PyTorch needs {added:.0f} s more CPU "
        "time for each message with a model. We estimate that its rounds get shorter "
        f"from about {millions:.1f} million float32 weights on a link of 10 Mbit/s. "
        "That size grows at least in proportion to the bandwidth. A client that runs "
        "`start_client` pays for the import only once."
    )


#: The functions that return the headline figures, by the names of their blocks.
SUMMARIES = {
    "summary": summarize_results,
    "losses": summarize_losses,
    "family-highlights": summarize_families,
    "default-highlights": summarize_default,
    "typical-saving": summarize_typical_saving,
    "round-times": summarize_round_times,
    "main-costs": summarize_main_costs,
    "costs": summarize_costs,
}
