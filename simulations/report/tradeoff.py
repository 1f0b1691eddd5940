"""The figure of the experiment ``tradeoff``: lost accuracy against uplink traffic."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from fl_lowrank.compare.paper.drawing import (
    BASELINE_COLOR,
    DEFAULT_COLOR,
    choose_styles,
    new_figure,
    save_figure,
    scale_axes,
)
from fl_lowrank.compare.paper.facets import describe_sweep
from fl_lowrank.compare.paper.figure_text import make_literal, write_legend, write_task

from ..experiments.tradeoff import BASELINE, PRESETS
from .colors import choose_colors, is_tradeoff, place_row
from .differences import find_baseline, subtract_baseline
from .summary import METRIC_NAMES, Summary, choose_metrics, describe_average
from .task_line import describe_rows

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.lines import Line2D

#: Where a point's label may go, in typographic points, in order of preference.
_OFFSETS = [(x, y) for step in range(8, 33, 6) for y in (step, -step) for x in (-4, 4)]


class Point(NamedTuple):
    """A setting's uplink traffic, and its mean difference to the baseline."""

    label: str
    megabytes: float
    difference: float
    standard_error: float | None = None


class Baseline(NamedTuple):
    """The uplink traffic of uncompressed training, and its value of the metric."""

    megabytes: float
    value: float
    metric: str = "accuracy"
    name: str = BASELINE

    def describe(self) -> str:
        """Return the entry of the legend."""
        value = f"{self.value:.3f}" if self.metric == "loss" else f"{self.value:.1%}"
        digits = 2 if self.megabytes < 10 else 0
        return (
            f"{self.name} ({METRIC_NAMES[self.metric].lower()} {value}, "
            f"{self.megabytes:,.{digits}f} MB)"
        )


class TradeoffPanel(NamedTuple):
    """The line of each family, and their baseline, for one value of a sweep."""

    lines: Mapping[str, Sequence[Point]]
    baseline: Baseline
    title: str = ""


def write_tradeoff(root: Path, summaries: Sequence[Summary]) -> list[Path]:
    """Draw the rows of ``tradeoff`` as PNG and PDF, if there are any; return the files.

    Each value of a repeated flag, as in the row "default, lr=0.1", gets its own panel.
    """
    groups: dict[str, list[Summary]] = {}
    if not is_tradeoff(summaries):
        return []
    by_row, colors = choose_colors(summaries), {}
    for summary in summaries:
        if place := place_row(summary):
            groups.setdefault(describe_sweep(summary.facets.sweep), []).append(summary)
            colors[summary.own_names.get(place[0], place[0])] = by_row[summary.name]
    if not groups:
        return []
    drawn = [row for rows in groups.values() for row in rows]
    metric, panels = choose_metrics(drawn)[-1], list[TradeoffPanel]()
    for variant, rows in groups.items():
        lines = _collect_lines(rows, summaries, metric)
        baseline = find_baseline(rows[0], summaries)
        if baseline is None or set(lines) <= {PRESETS}:  # another experiment
            continue
        value = float(baseline.read_results(metric).mean())
        name = baseline.name if baseline.renamed_from else BASELINE
        plain = Baseline(baseline.bytes_up / 1e6, value, metric, name)
        panels.append(TradeoffPanel(lines, plain, variant))
    if not panels:
        return []
    task = describe_rows(drawn)
    if average := describe_average(drawn, metric):
        task += f"\n{METRIC_NAMES[metric]}: {average}"
    paths = [root / "tradeoff.png", root / "tradeoff.pdf"]
    draw_tradeoff(paths, panels, task, colors=colors)
    return paths


def _collect_lines(
    rows: Sequence[Summary], summaries: Sequence[Summary], metric: str
) -> dict[str, list[Point]]:
    lines: dict[str, list[Point]] = {}
    for row in rows:
        found, place = subtract_baseline(row, summaries, metric), place_row(row)
        if found and place:
            family, label = place
            label = row.name if row.renamed_from else label
            point = Point(label, row.bytes_up / 1e6, found.mean, found.standard_error)
            lines.setdefault(row.own_names.get(family, family), []).append(point)
    return lines


def draw_tradeoff(
    paths: Sequence[Path],
    panels: Sequence[TradeoffPanel],
    task: str,
    metadata: Mapping[str, str] | None = None,
    colors: Mapping[str, str] | None = None,
) -> None:
    """Draw one line per family, and save the figure in the format of each path."""
    figure, all_axes = new_figure(len(panels), 1, (8.4, 4.8))
    families = list(dict.fromkeys(name for panel in panels for name in panel.lines))
    styles = choose_styles(families, colors or {PRESETS: DEFAULT_COLOR})
    legend: dict[object, Line2D] = {}
    for axes, panel in zip(all_axes, panels, strict=True):
        legend |= {x.get_label(): x for x in _draw_panel(axes, panel, styles)}
    write_task(figure, task)
    write_legend(figure, list(legend.values()))
    figure.draw_without_rendering()  # fixes the layout, on which the labels depend
    for axes, (lines, *_) in zip(all_axes, panels, strict=True):
        _label_points(axes, [(p, styles[f]["color"]) for f in lines for p in lines[f]])
    for path in paths:
        save_figure(figure, path, dpi=200, metadata=metadata)


def _draw_panel(
    axes: Axes, panel: TradeoffPanel, styles: Mapping[str, Mapping[str, Any]]
) -> list[Line2D]:
    """Draw a panel without the labels of its points; return its lines."""
    lines, baseline, title = panel
    if title:  # each panel has another baseline
        make_literal(axes.set_title(f"{title}; {baseline.describe()}"))
    # As a point, the baseline would squeeze all others into half of the figure.
    label = baseline.name if title else baseline.describe()
    drawn = [axes.axhline(0, color=BASELINE_COLOR, label=label)]
    for family, points in lines.items():
        drawn.append(_draw_line(axes, family, points, styles[family]))
    unit = "" if baseline.metric == "loss" else " (points)"
    ylabel = f"{METRIC_NAMES[baseline.metric]} minus uncompressed{unit}"
    if any(p.standard_error is not None for line in lines.values() for p in line):
        ylabel += "\nBars: standard error, paired by seed"
    axes.set(xlabel="Uplink traffic of all clients (MB)", ylabel=ylabel)
    axes.margins(x=0.1, y=0.12)
    scale_axes(axes, "x")
    axes.grid(alpha=0.3)
    return drawn


def _draw_line(
    axes: Axes, family: str, points: Sequence[Point], style: Mapping[str, Any]
) -> Line2D:
    _, x, y, errors = zip(*sorted(points, key=lambda p: p.megabytes), strict=True)
    zorder = 3 if family == PRESETS else 2
    (line,) = axes.plot(x, y, **style, label=family, zorder=zorder)
    bars = [error or 0.0 for error in errors]
    axes.errorbar(x, y, bars, fmt="none", ecolor=style["color"], elinewidth=0.8)
    return line


def _label_points(axes: Axes, points: Sequence[tuple[Point, Any]]) -> None:
    """Write each label in its color, where it covers no line, marker or other label."""
    from matplotlib.transforms import Bbox

    places = [(point.megabytes, point.difference) for point, _ in points]
    taken = [Bbox([at, at]).padded(4) for at in axes.transData.transform(places)]
    lines = [x.get_path().transformed(x.get_transform()) for x in axes.get_lines()]
    for bars in axes.collections:
        lines += [bar.transformed(axes.transData) for bar in bars.get_paths()]
    for (point, color), place in zip(points, places, strict=True):
        text = axes.annotate(point.label, place, (0, 0), textcoords="offset points")
        text.set(color=color, size=8, va="center", in_layout=False)
        make_literal(text)
        for x, y in _OFFSETS:
            text.set(position=(x, y), ha="left" if x > 0 else "right")
            box = text.get_window_extent()
            is_crossed = any(line.intersects_bbox(box, filled=False) for line in lines)
            is_inside = axes.bbox.x0 <= box.x0 and box.x1 <= axes.bbox.x1
            if is_inside and not is_crossed and not box.count_overlaps(taken):
                break
        taken.append(text.get_window_extent().padded(1))
