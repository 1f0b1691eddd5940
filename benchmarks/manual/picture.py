"""Draws the comparison: quality against total traffic, with one panel per task."""

from __future__ import annotations

import hashlib
from itertools import groupby
from pathlib import Path
from statistics import fmean

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fl_lowrank.compare.effect import compute_standard_error

from . import comparison
from .results import Results

#: The key of the PNG's text field that identifies the figures in the picture.
DIGEST_KEY = "Results"
_TITLES = {
    "cifar10": "CNN on non-IID CIFAR-10",
    "distilgpt2": "LoRA fine-tuning of distilgpt2",
}
_LABELS = {
    "cifar10": "Accuracy (%), higher is better",
    "distilgpt2": "Perplexity, lower is better",
}
#: Color and marker by family: gray without error feedback, and red for fl-lowrank.
_STYLES = {
    "plain Flower": ("black", "o"),
    "a quarter of the rounds": ("black", "x"),
    "EDEN, 3 bits": ("dimgray", "v"),
    "top-k": ("tab:blue", "o"),
    "PowerSGD": ("tab:orange", "D"),
    "fl-lowrank, default": ("tab:red", "*"),
    "fl-lowrank, compact": ("tab:red", "P"),
}


def compute_digest(results: Results) -> str:
    """Return a hash of the figures that the picture shows."""
    figures = [results.select(name) for name in ("quality", "megabytes")]
    return hashlib.sha256(repr(figures).encode()).hexdigest()


def _draw_task(axes: Axes, results: Results, task: str) -> None:
    plain = results.average("quality", task=task, **comparison.PLAIN.settings)
    axes.axhline(plain, color="black", linewidth=0.7, linestyle=":")
    for family, members in groupby(comparison.list_methods(task), lambda m: m.family):
        methods, (color, marker) = list(members), _STYLES[family]
        gaps = [comparison.list_gaps(results, task, method) for method in methods]
        axes.errorbar(
            [results.average("megabytes", task=task, **m.settings) for m in methods],
            [plain + fmean(x) for x in gaps],
            [compute_standard_error(x) for x in gaps],
            color=color,
            marker=marker,
            markersize={"*": 16, "P": 10}.get(marker, 6),
            linewidth=1.0,
            linestyle="-" if len(methods) > 1 else "",
            label=family,
        )
    axes.set(title=_TITLES[task], ylabel=_LABELS[task], xscale="log")
    axes.set_xlabel("Total traffic in both directions (MB, log scale)")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.yaxis.set_inverted(task == "distilgpt2")  # better is up in both panels
    axes.grid(alpha=0.25)


def draw_comparison(results: Results, path: Path) -> None:
    """Write the picture, with a digest by which a test finds it outdated."""
    figure = Figure(figsize=(10.0, 4.8), layout="constrained")
    for axes, task in zip(figure.subplots(1, 2), _TITLES, strict=True):
        _draw_task(axes, results, task)
    entries = figure.axes[0].get_legend_handles_labels()
    figure.legend(*entries, loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(path, dpi=110, metadata={DIGEST_KEY: compute_digest(results)})
