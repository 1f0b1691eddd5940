"""The plots of a comparison."""

from pathlib import Path

import numpy as np

from fl_lowrank.defaults import AUTO
from fl_lowrank.runtime import extras

from ..judging.measurements import Measurements
from ..paper.drawing import (
    Curve,
    Panel,
    color_rows,
    draw_panels,
)
from ..paper.sizes_figure import write_sizes_figure
from ..record import CONTROL, PLAIN
from ..storage.written import MAX_METRIC_NAME, SIZES_FIGURE, name_figure
from ..wording import describe_seeds, format_count
from .names import get_facets, show_facets
from .paper import list_paper_rows

_DEFAULTS = "default", AUTO


def draw_metrics(results: Measurements, folder: Path) -> None:
    """Plot each metric that is not constant, and the main one against the uplink."""
    extras.load("matplotlib", "plots", "Plotting")
    task = _describe_task(results)
    facets = {name: show_facets(results, name) for name in (*results.runs, CONTROL)}
    defaults = (x for x in facets if get_facets(results, x).whole_method in _DEFAULTS)
    methods = {name: x.whole_method for name, x in facets.items()}
    by_column = color_rows(methods, [PLAIN], defaults)
    colors = {facets[name].label: color for name, color in by_column.items()}
    paper = list_paper_rows(results)
    if paper.metrics and any(row.message_bytes for row in paper.rows[1:]):
        write_sizes_figure(folder / f"{SIZES_FIGURE}.png", paper, colors)
    taken: set[str] = set()
    constant = results.list_constant_metrics()
    for number, metric in enumerate(results.runs[PLAIN][0].curves):
        if metric in constant:
            continue
        stem = name_figure(metric)
        if stem.casefold() in taken:
            stem += f".{number}"
        taken.add(stem.casefold())
        panels = _create_panels(results, metric)
        draw_panels(
            folder / f"{stem}.png",
            panels,
            size=(5.0, 3.8),
            nested=True,
            colors=colors,
            task=task,
            with_pdf=True,
        )


def _describe_task(results: Measurements) -> str:
    """Name the app, which alone knows its dataset, model and partition."""
    seeds = [seed for seed, run in enumerate(results.runs[PLAIN]) if not run.error]
    clients = format_count(results.num_clients, "client")
    return ", ".join(filter(None, [results.app_name, clients, describe_seeds(seeds)]))


def _create_panels(results: Measurements, metric: str) -> list[Panel]:
    """Plot the mean and the range of the seeds, against rounds and against bytes."""
    by_round = {}
    by_bytes = {}
    for name in (*results.runs, CONTROL):
        points: dict[int, list[tuple[float, float]]] = {}
        for _, run in results.list_pairs(name):
            total = run.count_bytes()
            for round_, value in run.curves.get(metric, {}).items():
                megabytes = (total - run.count_bytes(round_)) / 1e6
                finite = value if np.isfinite(value) else np.nan
                points.setdefault(round_, []).append((megabytes, finite))
        if points:
            rounds = np.array(sorted(points))
            seeds = [np.array(points[round_]) for round_ in sorted(points)]
            x, y = np.array([pairs.mean(axis=0) for pairs in seeds]).T
            low = np.array([pairs[:, 1].min() for pairs in seeds])
            high = np.array([pairs[:, 1].max() for pairs in seeds])
            label = show_facets(results, name).label
            by_round[label] = Curve(rounds, y, spread=(low, high))
            shown = (rounds > 0) & np.isfinite(y)  # a log scale has no zero
            if shown.any():
                by_bytes[label] = Curve(
                    x[shown], y[shown], spread=(low[shown], high[shown])
                )
    count = len(results.list_pairs(PLAIN))
    title = f"Mean and range of {count} seeds" if count > 1 else ""
    ylabel = metric[:MAX_METRIC_NAME]
    panels = [Panel("Round", ylabel, by_round, title)]
    if by_bytes:
        traffic = "Uplink + downlink of all clients (MB)"
        panels.append(Panel(traffic, ylabel, by_bytes, title, log="x"))
    return panels
