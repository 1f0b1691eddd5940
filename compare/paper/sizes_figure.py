"""The figure of the main metric against the size of a client's mean message."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from .drawing import Curve, Panel, save_figure
from .facets import describe_sweep
from .rows import Metric, PaperRow, PaperRows
from .traffic_figure import DPI, plot_panels

_XLABEL = "Uplink per client and round (kB, log scale)"


def write_sizes_figure(path: Path, paper: PaperRows, colors: Mapping[str, str]) -> None:
    """Save the figure, also as a PDF; `colors` has the color of each row, by name.

    Each method is a line, and each other compressed row a point. An uncompressed row is
    a level, since its size would squeeze all others into a corner. Each combination of
    swept values has its own panel.
    """
    metric = paper.metrics[-1]
    rows = [x for x in paper.rows if x.results[metric].mean is not None]
    rows.sort(key=lambda row: row.is_uncompressed)
    titles = list(dict.fromkeys(describe_sweep(x.sweep) for x in rows if x.sweep))
    is_one_method = len({row.method for row in rows}) == 1
    xlabel, ylabel = _XLABEL, metric.axis_label
    if any(row.results[metric].deviation is not None for row in rows):
        xlabel += "\nBars: standard deviation over the seeds"
    ticks = sorted(row.target / 1000 for row in rows if row.target)
    ticks += [
        x.message_bytes / 1000 for x in rows if not (x.target or x.is_uncompressed)
    ]
    ticks = [float(f"{tick:.3g}") if tick % 1 else tick for tick in ticks if tick]
    panels, line_colors, levels = [], {}, set()
    for title in titles or [""]:
        lines: dict[str, list[PaperRow]] = {}
        for row in rows:
            if describe_sweep(row.sweep) in (title, ""):
                name = row.method if row.target else row.heading
                if is_one_method and title:  # the values alone tell its lines apart
                    name += f", {title}"
                lines.setdefault(name, []).append(row)
                line_colors[name] = colors[row.name]
        levels |= {name for name, own in lines.items() if own[0].is_uncompressed}
        curves = {name: _create_curve(own, rows, metric) for name, own in lines.items()}
        panels.append(Panel(xlabel, ylabel, curves, title, log="x", xticks=ticks))
    figure = plot_panels(panels, line_colors, levels=levels)
    save_figure(figure, path, DPI, with_pdf=True)


def _create_curve(
    line: Sequence[PaperRow], rows: Sequence[PaperRow], metric: Metric
) -> Curve:
    """Return the curve of one line; a level spans the sizes of all `rows`."""
    line = sorted(line, key=lambda row: row.message_bytes)
    results = [(x.results[metric].mean, x.results[metric].deviation) for x in line]
    means, deviations = metric.factor * np.array(results, dtype=float).T
    if line[0].is_uncompressed:
        sizes = [x.message_bytes / 1000 for x in rows if not x.is_uncompressed] or [1]
        return Curve([min(sizes) / 1.1, max(sizes) * 1.1], [means[0]] * 2)
    bars = None if np.isnan(deviations).all() else deviations
    return Curve([row.message_bytes / 1000 for row in line], means, bars)
