"""The table, notes and figure of the rows that ``--uplink-bytes`` has fitted."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from fl_lowrank.compare.drawing import BASELINE_COLOR, DEFAULT_COLOR, Curve, save_figure
from fl_lowrank.defaults import AUTO
from fl_lowrank.tools.fitting.fit import TOLERANCE

from ..experiments.labels import split_label
from ..storage.fits import read_fits
from .figures import name_axis
from .summary import Summary, choose_metrics
from .tables import ResultTable, format_kilobytes
from .traffic_figure import DPI, plot_traffic


def tabulate_sizes(summaries: Sequence[Summary]) -> ResultTable | None:
    """Tabulate each fitted row's real size beside its target, if there are any."""
    table = ResultTable(
        ["Target\n(kB)", "Message\n(kB)", "Miss"],
        "Message: a client's mean message, over all rounds and seeds.",
        title="Equal bytes",
    )
    for row in summaries:
        if row.fit is not None:
            sizes = map(format_kilobytes, (row.fit.target, row.message_bytes))
            miss = row.message_bytes / row.fit.target - 1
            table.add_row(row.name, *sizes, f"{miss:+z.1%}")
    return table if any(row.fit for row in summaries) else None


def describe_misses(root: Path, summaries: Sequence[Summary]) -> Iterator[str]:
    """Name the rows that do not have their size, and the sizes that have no row."""
    for row in summaries:
        if row.fit and abs(miss := row.message_bytes / row.fit.target - 1) > TOLERANCE:
            yield f"{row.name}: the messages miss that size by {miss:+.0%}."
    yield from dict.fromkeys(x.failure for x in read_fits(root).values() if x.failure)


def write_sizes_figure(path: Path, summaries: Sequence[Summary]) -> bool:
    """Plot the result against the message size; return whether there are several sizes.

    Each method is a line, and each other compressed row a point. An uncompressed row is
    a level, since its size would squeeze all others into a corner.
    """
    if len({row.fit.target for row in summaries if row.fit}) < 2:
        return False
    metric = choose_metrics(summaries)[-1]
    factor = 1 if metric == "loss" else 100
    lines: dict[str, list[Summary]] = {}
    colors = {}
    for row in sorted(summaries, key=lambda row: row.is_uncompressed):
        if row.has_metric(metric):
            lines.setdefault(name := _name_line(row), []).append(row)
            if row.is_uncompressed:
                colors[BASELINE_COLOR] = name
            elif row.fit and row.fit.method == AUTO:
                colors[DEFAULT_COLOR] = name
    sizes = [x.message_bytes / 1000 for x in summaries if not x.is_uncompressed]
    curves = {}
    for name, rows in lines.items():
        rows.sort(key=lambda row: row.message_bytes)
        results = [row.describe_result(metric) for row in rows]
        means, deviations = factor * np.array(results, dtype=float).T
        if rows[0].is_uncompressed:
            curves[name] = Curve([min(sizes), max(sizes)], [means[0]] * 2)
        else:
            bars = None if np.isnan(deviations).all() else deviations
            curves[name] = Curve([x.message_bytes / 1000 for x in rows], means, bars)
    xlabel = "Uplink per client and round (kB, log scale)"
    named = {name: color for color, name in colors.items()}
    levels = [name for name, rows in lines.items() if rows[0].is_uncompressed]
    ylabel = name_axis(metric)
    figure = plot_traffic(curves, ylabel, named, xlabel=xlabel, levels=levels)
    save_figure(figure, path, DPI, with_pdf=True)
    return True


def _name_line(row: Summary) -> str:
    """Return a fitted row's method and other compared values, or else its name."""
    if row.fit is None:
        return row.name
    variant = split_label(row.label)[1]
    return ", ".join(filter(None, (row.method_name or row.fit.method, variant)))
