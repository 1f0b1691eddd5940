"""The headline results, round times and costs; each links to its evidence."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import starmap
from statistics import fmean
from typing import NamedTuple

from ..tasks.fleet_tasks import SAMPLED_TASKS
from . import (
    cross_device,
    deployment,
    families_long,
    fine_tuning,
    first_messages,
    fresh_processes,
    large_training,
    precise,
    ram,
    secure,
    short_runs,
    slow_client,
    tables,
    training,
    whole_runs,
)
from .decision import summarize_break_even, tabulate_savings, tabulate_simulated_savings
from .fine_tuning import DEFAULT_LINKS, PLAIN_LINKS
from .links import format_link
from .losses import MAX_POINTS_LOST, SCORES, list_losses, summarize_losses
from .results import SEEDS, TIMES, Results, Settings, format_table

_LOSSES = "where-the-default-loses-accuracy"
_COLUMNS = "Total ratio", "Quality against plain Flower"
_link = partial(format_link, docs="docs/")


class Outcome(NamedTuple):
    """A task's total ratio, and its mean difference in accuracy in points."""

    ratio: float
    gap: float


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


def _format_outcomes(title: str, outcomes: Collection[Outcome]) -> list[str]:
    gaps = _format_range([outcome.gap for outcome in outcomes], "+.2f")
    return _format_row(title, [outcome.ratio for outcome in outcomes], f"{gaps} points")


def _list_default_outcomes(runs: Results, tasks: Collection[str]) -> list[Outcome]:
    return [
        Outcome(
            cross_device.compute_ratio(runs, task, "default", "up", "down"),
            fmean(cross_device.list_gaps(runs, task, "default")),
        )
        for task in tasks
    ]


def list_typical_outcomes(results: Mapping[str, Results]) -> dict[str, list[Outcome]]:
    """Return the tasks of the README's range, by their row of the summary."""
    sites = results["large-training"]
    networks = [
        Outcome(
            large_training.compute_total_ratio(sites, task),
            fmean(large_training.list_gaps(sites, task, DEFAULT_LINKS, PLAIN_LINKS)),
        )
        for task in large_training.NETWORKS
    ]
    whole = (whole_runs.compare_row(results["whole-runs"], x) for x in whole_runs.TASKS)
    rows = (
        (
            format_link("Whole runs", "whole-runs") + ": two CNNs, 50 and 300 rounds",
            [Outcome(ratio, fmean(gaps)) for ratio, gaps in whole],
        ),
        (
            format_link("A few sites", "training-large-models")
            + ": networks of 1 to 5 million weights",
            networks,
        ),
        (
            format_link("Sampled clients", "sampled-clients") + ": 4 of 8 to 40",
            _list_default_outcomes(results["sampled"], SAMPLED_TASKS),
        ),
        (
            format_link("A large fleet", "large-fleets") + ": 4 or 5 of 200 clients",
            _list_default_outcomes(results["cross-device"], cross_device.MAIN_TASKS),
        ),
    )
    return dict(rows)


def _describe_variants(runs: Results, title: str) -> list[str]:
    ratios = [runs.compute_ratio("up", "down", task=task) for task in training.TASKS]
    return _format_outcomes(
        title, list(map(Outcome, ratios, training.list_gaps(runs), strict=True))
    )


def _describe_new_clients(runs: Results, title: str) -> list[str]:
    ratio = cross_device.compute_ratio(
        runs, first_messages.FLEET, "default", "up", "down"
    )
    gaps = first_messages.list_gaps(runs, "server", "default")
    return _format_outcomes(title, [Outcome(ratio, fmean(gaps))])


def _describe_embedding(runs: Results, title: str) -> list[str]:
    gaps = large_training.list_gaps(runs, "embedding", DEFAULT_LINKS, PLAIN_LINKS)
    return _format_row(
        title,
        [large_training.compute_total_ratio(runs, "embedding")],
        _format_loss(fmean(gaps)),
    )


def _describe_fine_tuning(runs: Results, title: str, settings: Settings) -> list[str]:
    return _format_row(
        title,
        [fine_tuning.compute_image_ratio(runs, settings)],
        _format_loss(100.0 * fine_tuning.compute_loss_change(runs, settings)),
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


def _describe_other_tasks(results: Mapping[str, Results]) -> list[list[str]]:
    """Return the rows of the summary that the README's range leaves out."""
    link = format_link
    return [
        _describe_variants(
            results["training"],
            link("Small models", "accuracy-and-traffic")
            + f": {len(training.TASKS)} tasks with various training methods",
        ),
        _describe_short_runs(
            results["short-runs"],
            link("A short run", "short-runs") + ": small models, 5 rounds",
        ),
        _describe_embedding(
            results["large-training"],
            link("An embedding table", "training-large-models"),
        ),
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
        _describe_new_clients(
            results["pretrained-cnns"],
            link("A new client for every message", "pretrained-cnns"),
        ),
        _describe_sensitive(
            results["precise"],
            link("Tasks that need high precision", "the-precise-preset"),
            "default",
        ),
        _describe_sensitive(
            results["precise"], 'The same, with `preset="precise"`', "precise"
        ),
        _format_outcomes(
            link("Unstandardized tabular data", "models-on-tables")
            + ": small float64 models",
            _list_default_outcomes(results["tables"], tables.FLOAT64_TASKS),
        ),
        _format_outcomes(
            link("Unstandardized tabular data", "models-on-tables")
            + ": MLPs on a synthetic table",
            _list_default_outcomes(results["tables"], tables.FLOAT32_TASKS),
        ),
        _describe_secure(
            results["secure"],
            link("Secure aggregation", "secure-aggregation")
            + ", against plain SecAgg+",
        ),
    ]


def summarize_typical_tasks(results: Mapping[str, Results]) -> str:
    """Return the table from which the README's range of ratios follows."""
    rows = starmap(_format_outcomes, list_typical_outcomes(results).items())
    return format_table(("Typical federation", *_COLUMNS), rows)


def summarize_other_tasks(results: Mapping[str, Results]) -> str:
    """Return the table of the tasks that the README's range leaves out."""
    return format_table(("Other tasks", *_COLUMNS), _describe_other_tasks(results))


def summarize_typical_saving(results: Mapping[str, Results]) -> str:
    """Return the README's opening, with the ratios of all typical tasks."""
    rows = list_typical_outcomes(results).values()
    ratios = [outcome.ratio for outcomes in rows for outcome in outcomes]
    return (
        "fl-lowrank compresses federated learning with [Flower](https://flower.ai). "
        f"Neural networks {_link('typically', 'summary')} train with "
        f"**{_format_range(ratios, '.0f', TIMES)} "
        "less traffic** (without Flower's overhead), "
        f"within {MAX_POINTS_LOST} percentage "
        "points of their uncompressed accuracy. "
        f"{_link('Some apps lose more', _LOSSES)}.\n"
    )


def summarize_families(results: Mapping[str, Results]) -> str:
    """Return the README's table of the three families and top-k."""
    return families_long.tabulate_highlights(results["families-long"])


def summarize_round_times(results: Mapping[str, Results]) -> str:
    """Return the README's sentences on the slowest link."""
    mbit = next(up for model, up, _ in deployment.LINKS if model == "resnet18")
    read_round = partial(deployment.read_round, results["slow-links"], mbit)
    plain, *_ = read_round(compressed=False, is_first=True)
    first, *_ = read_round(compressed=True, is_first=True)
    later, *_ = read_round(compressed=True)
    return (
        f"At {mbit} Mbit/s with TLS, plain Flower needs a smaller chunk size to "
        f"finish a {_link('deployed round', 'slow-links')} of ResNet-18. "
        "With two clients, "
        f"one first round then took **{plain:.0f} s, and ours {first:.0f} s** (later "
        f"rounds {later:.0f} s). On fast links, small models take longer.\n"
    )


def summarize_main_costs(results: Mapping[str, Results]) -> str:
    """Return the README's items on the worst loss of accuracy, and on the CPU time."""
    worst = -min(map(fmean, list_losses(results).values()))
    factors = [
        training.compute_cpu_factor(results["training"], task)
        for task in training.TASKS
    ]
    brief = _format_range(factors, ".1f")
    cnn = results["comparison"].divide(
        ["seconds"], *SCORES["comparison"].sides, task="cifar10", seed=SEEDS[0]
    )
    return (
        f"- The default's {_link('worst measured loss', _LOSSES)} is "
        f"**{worst:.2f} points**, on a synthetic table with unscaled columns.\n"
        "- With small models and brief local training, "
        f"a run takes **{brief} times** the uncompressed "
        f"{_link('CPU time', 'accuracy-and-traffic')}; a CNN on CIFAR-10 "
        f"takes {cnn:.1f} times as long.\n"
    )


def summarize_costs(results: Mapping[str, Results]) -> str:
    """Return a list of what the defaults cost."""
    server, client = (
        1.0 / results["large-models"].compute_ratio(f"{end}_ram", model=ram.GPT2)
        for end in ("server", "client")
    )
    cpu_time = format_link("CPU time", "accuracy-and-traffic", "../")
    return (
        f"- {cpu_time}: several times that of plain Flower, if clients train only "
        "briefly.\n"
        f"- {format_link('RAM', 'ram-and-cpu-time', '../')}: in a run with GPT-2, "
        f"the server needed {server:.0%} of plain Flower's peak RAM, and a client "
        f"needed {client:.0%}.\n"
        f"- {_describe_import_cost(results['fresh-processes'])}\n"
    )


def _describe_import_cost(runs: Results) -> str:
    app = fresh_processes.APPS["NumPy app"]
    (added,) = runs.subtract_plain("cpu_seconds", **app)
    link = format_link("Importing PyTorch", "a-new-process-for-each-message", "../")
    return (
        f"{link}: on a SuperNode, an app that does not use PyTorch needs {added:.0f} s "
        "more CPU time for each message with a model, so [a small model's rounds get "
        "longer](tuning.md#will-it-help-me). A client that runs `start_client` pays "
        "for the import only once."
    )


#: The functions that return the headline figures, by the names of their blocks.
SUMMARIES = {
    "typical-tasks": summarize_typical_tasks,
    "other-tasks": summarize_other_tasks,
    "savings": tabulate_savings,
    "simulated-savings": tabulate_simulated_savings,
    "break-even": summarize_break_even,
    "losses": summarize_losses,
    "family-highlights": summarize_families,
    "typical-saving": summarize_typical_saving,
    "round-times": summarize_round_times,
    "slow-client": slow_client.tabulate,
    "main-costs": summarize_main_costs,
    "costs": summarize_costs,
}
