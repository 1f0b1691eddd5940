"""Draws the comparison: quality against total traffic, with one panel per task."""

import hashlib
import re
from itertools import groupby
from pathlib import Path
from statistics import fmean
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fl_lowrank.compare.intervals import compute_standard_error
from fl_lowrank.compare.wording import describe_seeds

from . import comparison
from .results import SEEDS, Results

#: The key of the PNG's text field that identifies the figures in the picture.
DIGEST_KEY = "Results"
_TITLES = {
    "cifar10": "CNN on non-IID CIFAR-10\n10 clients, Dirichlet 0.5",
    "distilgpt2": "LoRA fine-tuning of distilgpt2 on Shakespeare\n4 clients by role",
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
#: Where a label stands, in points, if it would cover something at the lower right.
_OFFSETS = {
    "plain Flower": (-1, 7),
    "EDEN, 3 bits": (7, 6),
    "default": (1, 8),
    "compact": (-3, 7),
    "rank 4": (-3, 7),
    "5%": (-7, -3),
}


def compute_digest(results: Results, *names: str) -> str:
    """Return a hash of the figures that a picture shows."""
    figures = [results.select(name) for name in names]
    return hashlib.sha256(repr(figures).encode()).hexdigest()


def _name_point(method: comparison.Method) -> str:
    """Return what tells a method from the others of its family."""
    if fraction := re.search(r"fraction=([\d.]+)", method.spec):
        return f"{100 * float(fraction[1]):g}%"
    if rank := re.search(r"rank=(\d+)", method.spec):
        return f"rank {rank[1]}"
    return method.family.removeprefix("fl-lowrank, ")


def _draw_task(axes: Axes, results: Results, task: str) -> None:
    plain = results.average("quality", task=task, **comparison.PLAIN.settings)
    axes.axhline(plain, color="black", linewidth=0.7, linestyle=":")
    for family, members in groupby(comparison.list_methods(task), lambda m: m.family):
        methods, (color, marker) = list(members), _STYLES[family]
        gaps = [comparison.list_gaps(results, task, method) for method in methods]
        sizes = [results.average("megabytes", task=task, **m.settings) for m in methods]
        qualities = [plain + fmean(x) for x in gaps]
        for method, size, quality in zip(methods, sizes, qualities, strict=True):
            name = _name_point(method)
            offset = _OFFSETS.get(name, (6, -11))
            side = "left" if offset[0] > 0 else "right"
            style: dict[str, Any] = {"ha": side, "color": color, "size": 8}
            axes.annotate(
                name, (size, quality), offset, textcoords="offset points", **style
            )
        axes.errorbar(
            sizes,
            qualities,
            [compute_standard_error(x) for x in gaps],
            color=color,
            marker=marker,
            markersize={"*": 12, "P": 8}.get(marker, 6),
            zorder=2 if color == "tab:red" else 3,  # the smaller markers stay visible
            linewidth=1.0,
            linestyle="-" if len(methods) > 1 else "",
            label=family,
        )
    axes.set_title(f"{_TITLES[task]}, {describe_seeds(SEEDS[:3])}", fontsize="medium")
    axes.set(ylabel=_LABELS[task], xscale="log")
    axes.set_xlabel("Total traffic in both directions (MB, log scale)")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.yaxis.set_inverted(task == "distilgpt2")  # better is up in both panels
    axes.margins(0.1)  # room for the labels
    axes.grid(alpha=0.25)


def draw_comparison(results: Results, path: Path) -> None:
    """Write the picture, with a digest by which a test finds it outdated."""
    figure = Figure(figsize=(10.0, 4.8), layout="constrained")
    for axes, task in zip(figure.subplots(1, 2), _TITLES, strict=True):
        _draw_task(axes, results, task)
    entries = figure.axes[0].get_legend_handles_labels()
    figure.legend(*entries, loc="outside lower center", ncols=4, frameon=False)
    digest = compute_digest(results, "quality", "megabytes")
    figure.savefig(path, dpi=110, metadata={DIGEST_KEY: digest})
