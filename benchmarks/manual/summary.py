"""The README's table of savings and costs, over all benchmarks."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean, median

from . import comparison, deployment, fine_tuning, privacy, ram, training
from .results import TIMES, Results, format_table

_PAGE = "docs/benchmarks.md"


def _describe_traffic(results: Mapping[str, Results]) -> str:
    trained = training.list_ratios(results["training"], "up", "down")
    cnn, text = (
        comparison.compute_ratio(
            results["comparison"], task, comparison.DEFAULT, "megabytes"
        )
        for task in comparison.QUALITIES
    )
    trained.append(cnn)
    tuned = [
        text,
        fine_tuning.compute_image_ratio(results["pretrained"]),
        results["example"].compute_ratio("up", "down"),
        results["large-models"].compute_ratio("up", "down", model=ram.GPT2),
    ]
    return (
        f"**{min(trained):.0f}{TIMES} to {max(trained):.0f}{TIMES} less** in "
        f"[{len(trained)} training tasks]({_PAGE}#accuracy-and-traffic), and "
        f"{min(tuned):.0f}{TIMES} to {max(tuned):.0f}{TIMES} in {len(tuned)} short "
        f"[fine-tuning runs]({_PAGE}#pretrained-models), without Flower's overhead. "
        "[Some apps save little](docs/tuning.md#apps-that-save-little)."
    )


def _describe_accuracy(results: Mapping[str, Results]) -> str:
    cnn = comparison.list_gaps(results["comparison"], "cifar10", comparison.DEFAULT)
    gaps = [*training.list_gaps(results["training"]), fmean(cnn)]
    private = min(privacy.list_gaps(results["privacy"]))
    return (
        f"{min(gaps):+.1f} to {max(gaps):+.1f} percentage points against plain Flower "
        f"in the training tasks, **{fmean(gaps):+.1f} on average**; down to "
        f"{private:+.1f} with [local DP]({_PAGE}#local-differential-privacy). "
        "[Check your app](docs/tuning.md#check-your-app)."
    )


def _describe_cpu_time(results: Mapping[str, Results]) -> str:
    factors = [1.0 / x for x in training.list_ratios(results["training"], "seconds")]
    (added,) = results["large-models"].subtract_plain("client_seconds", model=ram.GPT2)
    return (
        f"{min(factors):.1f} to {max(factors):.1f} times that of plain Flower in those "
        f"tasks, whose clients train briefly. With [GPT-2]({_PAGE}#large-models), a "
        f"client needs {added:.0f} s more per round on one core."
    )


def _describe_ram(large: Results) -> str:
    server, client = (
        1.0 / large.compute_ratio(f"{end}_ram", model=ram.GPT2)
        for end in ("server", "client")
    )
    return (
        f"With GPT-2 and FedAvg, the server needs {server:.0%} of plain Flower's RAM, "
        f"and a client {client:.0%}. Clients [store](docs/client-state.md) two to "
        "three copies of the model on disk, and two temporary ones of a large model."
    )


def _describe_time(results: Mapping[str, Results]) -> str:
    up, _ = deployment.LINKS[0]
    plain, compressed = results["slow-links"].select("seconds", mbit_up=up)
    small = median(training.list_break_even_speeds(results["training"]))
    large = ram.compute_break_even(results["large-models"], ram.GPT2)
    return (
        f"A round takes {compressed:.0f} s instead of {plain:.0f} s on a [{up} Mbit/s "
        f"uplink]({_PAGE}#slow-links). Compression [saves no time]"
        f"({_PAGE}#when-compression-saves-time) above about {small:.0f} Mbit/s in the "
        f"median training task, or {large:.0f} Mbit/s with GPT-2."
    )


def summarize(results: Mapping[str, Results]) -> str:
    """Return the table, from the results of each benchmark."""
    return format_table(
        ("With the default settings", "Measured on two CPU cores, without a GPU"),
        [
            ("Traffic, uplink plus downlink", _describe_traffic(results)),
            ("Accuracy", _describe_accuracy(results)),
            ("CPU time", _describe_cpu_time(results)),
            ("RAM and disk", _describe_ram(results["large-models"])),
            ("Time", _describe_time(results)),
        ],
    )
