"""Plots of an experiment with a server."""

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fl_lowrank.compare.paper.drawing import Curve, Panel, draw_panels, save_figure
from fl_lowrank.compare.paper.facets import split_into_panels
from fl_lowrank.compare.paper.traffic_figure import (
    BOTH_DIRECTIONS,
    DPI,
    build_traffic_panel,
    plot_panels,
)

from .colors import choose_colors
from .frozen import measure_frozen_share
from .summary import METRIC_NAMES, Summary, choose_metrics
from .task_line import describe_rows

_FEW_HOURS = 3.0  # runs up to this length are plotted in minutes
_ROUNDS = attrgetter("evaluated_rounds")
_SENT_UP = attrgetter("megabytes_sent_up")
_SENT = attrgetter("megabytes_sent")


class _Axis(NamedTuple):
    """A horizontal axis; `read` returns a row's values on it, by evaluated round."""

    label: str
    read: Callable[[Summary], NDArray[Any]]
    log: str = ""
    first_round: float = 1

    def list_curves(self, rows: Mapping[str, Summary], metric: str) -> dict[str, Curve]:
        """Return the curve of a metric for each of the rows."""
        curves = {}
        for name, row in rows.items():
            shown = row.evaluated_rounds >= self.first_round
            by_seed = _read_quality(row, metric)[:, shown]
            curves[name] = _average_seeds(self.read(row)[shown], by_seed)
        return curves


def write_figure(path: Path, summaries: Sequence[Summary]) -> None:
    """Plot test accuracy against rounds, uplink traffic and total traffic.

    Language models are plotted by test loss. One panel zooms in on the second half of
    the rounds, to separate curves that end close together. With a virtual clock that
    panel shows time instead, because the length of a round depends on the strategy.
    With several seeds, a band spans their lowest and highest values. A sweep has a line
    of these panels for each value. The figure is also saved as a PDF.
    """
    metric, (colors, views) = choose_metrics(summaries)[0], _split_rows(summaries)
    half = max(summary.num_rounds for summary in summaries) / 2
    end = max(summary.hours[-1] for summary in summaries)
    unit, factor = ("hours", 1.0) if end > _FEW_HOURS else ("minutes", 60.0)
    # Nothing was sent before round 1, and the scale is logarithmic.
    axes = [
        _Axis("Round", _ROUNDS, first_round=0),
        _Axis("Round (second half of the run)", _ROUNDS, first_round=half),
        _Axis("Uplink traffic of all clients (MB)", _SENT_UP, "x"),
        _Axis("Uplink + downlink traffic of all clients (MB)", _SENT, "x"),
    ]
    if end > 0.0:
        time = _Axis(f"Simulated time ({unit})", lambda row: factor * row.hours, "x")
        axes[:2] = time, axes[0]
    ylabel = name_axis(metric) + _describe_bands(summaries)
    panels = [
        Panel(x.label, ylabel, x.list_curves(rows, metric), title, x.log)
        for title, rows in views.items()
        for x in axes
    ]
    columns, size = (len(axes), (4.6, 3.6)) if len(views) > 1 else (2, (6.5, 4.5))
    task = describe_rows(summaries) + _describe_frozen(summaries)
    draw_panels(
        path,
        panels,
        num_columns=columns,
        size=size,
        colors=colors,
        task=task,
        with_pdf=True,
    )


def write_traffic(
    path: Path, summaries: Sequence[Summary], *, uplink_only: bool = False
) -> None:
    """Save the figure for a paper, also as a PDF; language models show their loss."""
    metric, (colors, views) = choose_metrics(summaries)[0], _split_rows(summaries)
    x = _Axis(BOTH_DIRECTIONS, _SENT)
    if uplink_only:
        x = _Axis("Uplink traffic (MB, log scale)", _SENT_UP)
    xlabel = x.label + _describe_frozen(summaries)
    panels = [
        build_traffic_panel(
            xlabel, name_axis(metric), x.list_curves(rows, metric), title
        )
        for title, rows in views.items()
    ]
    save_figure(plot_panels(panels, colors), path, DPI, with_pdf=True)


def write_picture(path: Path, summaries: Sequence[Summary]) -> None:
    """Plot a compact overview: test accuracy against time and against traffic.

    Runs without a virtual clock are plotted against rounds instead of time.
    """
    metric = summaries[0].chosen_metric or "accuracy"
    colors, views = _split_rows(summaries)
    time, traffic = (
        _Axis("Round", _ROUNDS),
        _Axis("Uplink + downlink traffic (MB)", _SENT),
    )
    if all(summary.hours[-1] > 0.0 for summary in summaries):
        time = _Axis("Simulated time (minutes)", lambda row: 60.0 * row.hours)
    ylabel = name_axis(metric) + _describe_bands(summaries)
    panels = [
        Panel(x.label, label, x.list_curves(rows, metric), title)
        for title, rows in views.items()
        for x, label in ((time, ylabel), (traffic, ""))
    ]
    task = describe_rows(summaries) + _describe_frozen(summaries)
    draw_panels(path, panels, size=(4.2, 2.7), dpi=200, colors=colors, task=task)


def _split_rows(
    summaries: Sequence[Summary],
) -> tuple[dict[str, str], dict[str, dict[str, Summary]]]:
    """Return the color of each legend entry, and each panel's rows by these entries."""
    by_name, by_row = {row.name: row for row in summaries}, choose_colors(summaries)
    panels = split_into_panels({name: row.shown for name, row in by_name.items()})
    colors = {x: by_row[name] for own in panels.values() for name, x in own.items()}
    return colors, {
        title: {entry: by_name[name] for name, entry in own.items()}
        for title, own in panels.items()
    }


def _read_quality(summary: Summary, metric: str) -> NDArray[np.float64]:
    """Return the loss, or an accuracy in percent, by seed and evaluated round."""
    return (1 if metric == "loss" else 100) * summary.read_evaluations(metric)


def name_axis(metric: str) -> str:
    """Return the label of a metric's axis, with its unit."""
    return METRIC_NAMES[metric] + ("" if metric == "loss" else " (%)")


def _average_seeds(x: NDArray[Any], by_seed: NDArray[np.float64]) -> Curve:
    """Return the mean curve, with the range of the seeds if there are several."""
    spread = (by_seed.min(axis=0), by_seed.max(axis=0)) if len(by_seed) > 1 else None
    return Curve(x, by_seed.mean(axis=0), spread=spread)


def _describe_bands(summaries: Sequence[Summary]) -> str:
    has_bands = any(len(summary.runs) > 1 for summary in summaries)
    return "\nBands: range of the seeds" if has_bands else ""


def _describe_frozen(summaries: Sequence[Summary]) -> str:
    """Keep the gap to an uncompressed row from being read as a compression ratio."""
    if any(x.is_uncompressed and measure_frozen_share(x.config) for x in summaries):
        return "\nUncompressed: frozen parameters in every round"
    return ""
