"""Plotting helpers shared by all figures."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from .figure_text import make_literal, write_legend, write_task

if TYPE_CHECKING:  # slow to import, and needed only at the end of a run
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.figure import Figure

#: The colors of uncompressed training and of the default preset, in every plot.
BASELINE_COLOR = "black"
DEFAULT_COLOR = "tab:red"
#: Approximate number of markers on a long curve.
_NUM_MARKED = 12
#: The least distance between given ticks, as a share of the axis.
_TICK_GAP = 0.12
_MARKERS = "osD^vP*X<>"
_LINES = ("-", "--", "-.", ":")
#: Vector formats embed TrueType fonts (type 42), since publishers reject matplotlib's
#: Type 3. A figure keeps its size, even if the user's matplotlibrc crops figures.
_SAVING: dict[Any, Any] = {"pdf.fonttype": 42, "ps.fonttype": 42, "savefig.bbox": None}


@dataclass(frozen=True)
class Curve:
    """The points of a curve, with optional error bars or a band.

    ``deviation`` holds the length of each point's error bar, ``band`` the minimum and
    maximum x of each point, and ``spread`` its minimum and maximum y.
    """

    x: ArrayLike
    y: ArrayLike
    deviation: ArrayLike | None = None
    band: tuple[ArrayLike, ArrayLike] | None = None
    spread: tuple[ArrayLike, ArrayLike] | None = None


@dataclass(frozen=True)
class Panel:
    """One subplot, with its curves by name.

    ``log`` names the logarithmic axes, e.g. ``"xy"``. ``mark`` is the y value of a
    horizontal reference line. ``xticks`` replace the usual ticks; of those that would
    touch, the earlier one is shown.
    """

    xlabel: str
    ylabel: str
    curves: Mapping[str, Curve]
    title: str = ""
    log: str = ""
    mark: float | None = None
    xticks: Sequence[float] = ()


def draw_panels(
    path: Path,
    panels: Sequence[Panel],
    num_columns: int = 2,
    *,
    size: tuple[float, float] = (6.5, 4.5),
    dpi: int = 110,
    nested: bool = False,
    colors: Mapping[str, str] | None = None,
    task: str = "",
    with_pdf: bool = False,
) -> None:
    """Draw a grid of panels; curves with the same name have the same style in each.

    ``size`` is the size of one panel in inches. The font size is 10 points. With
    ``nested``, each curve has smaller markers than the last, so that none is hidden.
    ``colors`` is as in `choose_styles`. ``task`` is the line above the panels.
    ``with_pdf`` also saves the figure as a PDF of the same name.
    """
    names = list(dict.fromkeys(name for panel in panels for name in panel.curves))
    num_columns = min(len(panels), num_columns)
    figure, all_axes = new_figure(-(-len(panels) // num_columns), num_columns, size)
    looks = choose_styles(names, colors)
    if nested:
        sizes = np.linspace(min(2.5 * len(looks) + 1, 10), 3, len(looks))
        for look, marker_size in zip(looks.values(), sizes, strict=True):
            look.update(marker="o", markersize=marker_size)
    legend = [all_axes[0].plot([], [], **looks[x], label=x)[0] for x in names]
    for axes, panel in zip(all_axes, panels, strict=False):
        draw_panel(axes, panel, looks)
    write_task(figure, task)
    write_legend(figure, legend)
    save_figure(figure, path, dpi, with_pdf=with_pdf)


def draw_panel(
    axes: Axes,
    panel: Panel,
    looks: Mapping[str, dict[str, Any]],
    *,
    is_narrow: bool = False,
) -> None:
    """Draw a panel's curves in the styles of `choose_styles`, and label its axes."""
    names = list(looks)
    for name, curve in panel.curves.items():
        places = _marker_positions(names.index(name), len(names), np.size(curve.x))
        _draw(axes, curve, looks[name], places)
    if panel.mark is not None:
        axes.axhline(panel.mark, color="grey", linewidth=1)
    axes.set(title=panel.title, xlabel=panel.xlabel, ylabel=panel.ylabel)
    make_literal(axes.title, axes.xaxis.label, axes.yaxis.label)
    scale_axes(axes, panel.log, is_narrow=is_narrow)
    if panel.xticks:
        _write_given_ticks(axes.xaxis, panel.xticks)
    axes.grid(alpha=0.3)


def save_figure(
    figure: Figure,
    path: Path,
    dpi: int,
    metadata: Mapping[str, str] | None = None,
    *,
    with_pdf: bool = False,
) -> None:
    """Save a figure in the format of the path's suffix, with ``metadata`` in the file.

    ``with_pdf`` also saves a PDF of the same name.
    """
    from matplotlib import rc_context

    path.parent.mkdir(parents=True, exist_ok=True)
    with rc_context(_SAVING):
        figure.savefig(path, dpi=dpi, metadata=metadata)
        if with_pdf:
            figure.set_layout_engine("none")  # reuse the layout, which is slow
            figure.savefig(path.with_suffix(".pdf"), dpi=dpi)


def new_figure(
    num_rows: int, num_columns: int, size: tuple[float, float] = (6.5, 4.5)
) -> tuple[Figure, Sequence[Axes]]:
    """Create a figure that needs no display; return it with its axes in row order."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    width, height = size
    inches = width * num_columns, height * num_rows
    figure = Figure(figsize=inches, layout="constrained")
    FigureCanvasAgg(figure)
    return figure, list(np.ravel(figure.subplots(num_rows, num_columns)))


def _draw(
    axes: Axes, curve: Curve, look: dict[str, Any], places: tuple[int, int]
) -> None:
    if curve.band is not None:
        low, high = curve.band
        axes.fill_betweenx(curve.y, low, high, color=look["color"], alpha=0.15)
    if curve.spread is not None:
        axes.fill_between(curve.x, *curve.spread, color=look["color"], alpha=0.15)
    if curve.deviation is None:
        axes.plot(curve.x, curve.y, **look, markevery=places)
        return
    bars: dict[str, Any] = {"errorevery": places, "elinewidth": 0.8, "capsize": 2}
    axes.errorbar(curve.x, curve.y, curve.deviation, **bars, **look, markevery=places)


def scale_axes(axes: Axes, log: str, *, is_narrow: bool = False) -> None:
    """Make the axes named in ``log`` logarithmic, and choose the ticks.

    With ``is_narrow``, a logarithmic axis gets fewer ticks, to fit a paper's column.
    """
    from matplotlib.ticker import MaxNLocator

    for name, axis in (("x", axes.xaxis), ("y", axes.yaxis)):
        if name in log:
            axes.set(**{f"{name}scale": "log"})
            _write_plain_ticks(axis, is_narrow=is_narrow)
        elif name == "x":  # rounds, or epochs
            axis.set_major_locator(MaxNLocator("auto", integer=True, min_n_ticks=1))


def assign_colors(
    names: Iterable[str], fixed: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Give the next color to each distinct name, except to the ``fixed`` ones.

    If ``fixed`` is given, no other name gets `DEFAULT_COLOR`.
    """
    from matplotlib.colors import TABLEAU_COLORS

    palette = cycle(c for c in TABLEAU_COLORS if fixed is None or c != DEFAULT_COLOR)
    return {x: (fixed or {}).get(x) or next(palette) for x in dict.fromkeys(names)}


def color_rows(
    methods: Mapping[str, str], baselines: Iterable[str], defaults: Iterable[str]
) -> dict[str, str]:
    """Return the color of each row: that of its method, which ``methods`` names.

    The methods of the first uncompressed row, and of the first row with the default
    preset, have the same colors in every report.
    """
    fixed: dict[str, str] = {}
    for color, rows in ((DEFAULT_COLOR, defaults), (BASELINE_COLOR, baselines)):
        fixed |= {methods[row]: color for row in islice(rows, 1)}
    colors = assign_colors(methods.values(), fixed)
    return {row: colors[method] for row, method in methods.items()}


def choose_styles(
    names: Sequence[str], colors: Mapping[str, str] | None = None
) -> dict[str, dict[str, Any]]:
    """Return a color, marker and line style for each name.

    If ``colors`` is given, the names in it have these colors, and no other name gets
    `DEFAULT_COLOR`. Names with the same color differ in their lines.
    """
    colors = assign_colors(names, colors)
    styles = {}
    num_used = Counter[str]()
    for i, name in enumerate(names):
        color = colors[name]
        line = _LINES[num_used[color] % len(_LINES)]
        num_used[color] += 1
        styles[name] = {
            "color": color,
            "marker": _MARKERS[i % len(_MARKERS)],
            "linestyle": line,
            "markersize": 5,
        }
    return styles


def _marker_positions(curve: int, count: int, num_points: int) -> tuple[int, int]:
    """Return a curve's ``markevery``: the first marked point and the stride.

    The offset differs between curves, so that their markers do not overlap.
    """
    step = max(-(-num_points // _NUM_MARKED), 1)
    return step * curve // count, step


def _write_given_ticks(axis: Axis, ticks: Sequence[float]) -> None:
    """Label these values of a logarithmic axis, which then reaches all of them."""
    from matplotlib.ticker import NullLocator

    axis.set_ticks(ticks)
    low, high = axis.get_view_interval()
    shown: list[float] = []
    for tick in ticks:
        if all(abs(np.log(tick / x)) > _TICK_GAP * np.log(high / low) for x in shown):
            shown.append(tick)
    axis.set_ticks(sorted(shown), [f"{tick:,.6g}" for tick in sorted(shown)])
    axis.set_minor_locator(NullLocator())


def _write_plain_ticks(axis: Axis, *, is_narrow: bool) -> None:
    """Put ticks at 1, 2, 5, 10, ... on a log axis, or fewer ticks on a long one."""
    from matplotlib.ticker import (
        LogLocator,
        MaxNLocator,
        NullFormatter,
        StrMethodFormatter,
    )

    low, high = axis.get_view_interval()
    if high < 5 * low:  # such an axis may contain none of these ticks
        steps = 1, 2, 2.5, 5, 10
        axis.set_major_locator(MaxNLocator(4 if is_narrow else "auto", steps=steps))
    elif high >= 1000 * low:
        axis.set_major_locator(LogLocator())
    else:
        is_crowded = is_narrow and high >= 100 * low
        axis.set_major_locator(LogLocator(subs=(1, 3) if is_crowded else (1, 2, 5)))
    axis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axis.set_minor_formatter(NullFormatter())
