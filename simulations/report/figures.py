"""Plots of an experiment with a server."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fl_lowrank.compare.paper.drawing import Curve, Panel, draw_panels, save_figure
from fl_lowrank.compare.paper.traffic_figure import BOTH_DIRECTIONS, DPI, plot_traffic

from .colors import choose_colors
from .summary import METRIC_NAMES, Summary, choose_metrics
from .task_line import describe_rows

_FEW_HOURS = 3.0  # runs up to this length are plotted in minutes


def write_figure(path: Path, summaries: Sequence[Summary]) -> None:
    """Plot test accuracy against rounds, uplink traffic and total traffic.

    Language models are plotted by test loss. One panel zooms in on the second half of
    the rounds, to separate curves that end close together. With a virtual clock that
    panel shows time instead, because the length of a round depends on the strategy.
    With several seeds, a band spans their lowest and highest values. The figure is also
    saved as a PDF.
    """
    half = max(summary.num_rounds for summary in summaries) / 2
    metric = choose_metrics(summaries)[0]
    rounds: dict[str, Curve] = {}
    at_end: dict[str, Curve] = {}
    by_up: dict[str, Curve] = {}
    by_all: dict[str, Curve] = {}
    by_time: dict[str, Curve] = {}
    end = max(summary.hours[-1] for summary in summaries)
    unit, factor = ("hours", 1.0) if end > _FEW_HOURS else ("minutes", 60.0)
    for summary in summaries:
        at = summary.evaluated_rounds
        by_seed = _read_quality(summary, metric)
        # Nothing was sent before round 1, and the scale is logarithmic.
        for curves, x, shown in (
            (rounds, at, at >= 0),
            (at_end, at, at >= half),
            (by_up, summary.megabytes_sent_up, at > 0),
            (by_all, summary.megabytes_sent, at > 0),
            (by_time, factor * summary.hours, at > 0),
        ):
            curves[summary.name] = _average_seeds(x[shown], by_seed[:, shown])
    ylabel = name_axis(metric) + _describe_bands(summaries)
    panels = [
        Panel("Round", ylabel, rounds),
        Panel("Round (second half of the run)", ylabel, at_end),
        Panel("Uplink traffic of all clients (MB)", ylabel, by_up, log="x"),
        Panel("Uplink + downlink traffic of all clients (MB)", ylabel, by_all, log="x"),
    ]
    if end > 0.0:
        panels[:2] = [
            Panel(f"Simulated time ({unit})", ylabel, by_time, log="x"),
            panels[0],
        ]
    colors, task = choose_colors(summaries), describe_rows(summaries)
    draw_panels(path, panels, colors=colors, task=task, with_pdf=True)


def write_traffic(
    path: Path, summaries: Sequence[Summary], *, uplink_only: bool = False
) -> None:
    """Save the figure for a paper, also as a PDF; language models show their loss."""
    metric = choose_metrics(summaries)[0]
    curves = {}
    for summary in summaries:
        shown = summary.evaluated_rounds > 0
        by_seed = _read_quality(summary, metric)[:, shown]
        sent = summary.megabytes_sent_up if uplink_only else summary.megabytes_sent
        curves[summary.name] = _average_seeds(sent[shown], by_seed)
    xlabel = "Uplink traffic (MB, log scale)" if uplink_only else BOTH_DIRECTIONS
    colors = choose_colors(summaries)
    figure = plot_traffic(curves, name_axis(metric), colors, xlabel=xlabel)
    save_figure(figure, path, DPI, with_pdf=True)


def write_picture(path: Path, summaries: Sequence[Summary]) -> None:
    """Plot a compact overview: test accuracy against time and against traffic.

    Runs without a virtual clock are plotted against rounds instead of time.
    """
    has_clock = all(summary.hours[-1] > 0.0 for summary in summaries)
    by_time: dict[str, Curve] = {}
    by_bytes: dict[str, Curve] = {}
    for summary in summaries:
        at = summary.evaluated_rounds
        by_seed = _read_quality(summary, "accuracy")
        for curves, x in (
            (by_time, 60.0 * summary.hours if has_clock else at),
            (by_bytes, summary.megabytes_sent),
        ):
            curves[summary.name] = _average_seeds(x[at > 0], by_seed[:, at > 0])
    panels = [
        Panel(
            "Simulated time (minutes)" if has_clock else "Round",
            name_axis("accuracy") + _describe_bands(summaries),
            by_time,
        ),
        Panel("Uplink + downlink traffic (MB)", "", by_bytes),
    ]
    colors, task = choose_colors(summaries), describe_rows(summaries)
    draw_panels(path, panels, size=(4.2, 2.7), dpi=200, colors=colors, task=task)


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
