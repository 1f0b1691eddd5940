"""How all figures draw curves."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

if TYPE_CHECKING:  # slow to import, and needed only at the end of a run
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.figure import Figure

#: Curves of more points than this have about so many markers.
_NUM_MARKED = 12
_FEW_DECADES = 1e3
_MARKERS = "osD^vP*X<>"
_LINES = ("-", "--", "-.", ":")
_CHARACTERS_AN_INCH = 12.7  # of a legend


@dataclass(frozen=True)
class Curve:
    """The points of a curve, perhaps with error bars or a band.

    ``pale`` has the heights of a pale curve behind this one, ``deviation`` the length
    of each point's error bar, and ``band`` the least and the largest x of each point.
    """

    x: ArrayLike
    y: ArrayLike
    pale: ArrayLike | None = None
    deviation: ArrayLike | None = None
    band: tuple[ArrayLike, ArrayLike] | None = None


@dataclass(frozen=True)
class Panel:
    """Curves by name in one pair of axes.

    ``log`` names the logarithmic axes, as in ``"xy"``. A thin line marks the height
    ``mark``.
    """

    xlabel: str
    ylabel: str
    curves: Mapping[str, Curve]
    title: str = ""
    log: str = ""
    mark: float | None = None


def draw_panels(
    path: Path,
    panels: Sequence[Panel],
    num_columns: int = 2,
    *,
    size: tuple[float, float] = (6.5, 4.5),
    dpi: int = 110,
) -> None:
    """Draw panels side by side; curves of one name look the same in all of them.

    ``size`` is that of a panel in inches; its letters have 10 points.
    """
    names = list(dict.fromkeys(name for panel in panels for name in panel.curves))
    num_columns = min(len(panels), num_columns)
    figure, all_axes = new_figure(-(-len(panels) // num_columns), num_columns, size)
    looks = dict(zip(names, _styles(len(names)), strict=True))
    for name, look in looks.items():  # the first axes give the legend of all
        all_axes[0].plot([], [], **look, label=name)
    for axes, panel in zip(all_axes, panels, strict=False):
        for name, curve in panel.curves.items():
            places = _marked(names.index(name), len(names), np.size(curve.x))
            _draw(axes, curve, looks[name], places)
        if panel.mark is not None:
            axes.axhline(panel.mark, color="grey", linewidth=1)
        axes.set(title=panel.title, xlabel=panel.xlabel, ylabel=panel.ylabel)
        _scale(axes, panel.log)
        axes.grid(alpha=0.3)
    _write_legend(figure, all_axes[0])
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=dpi)


def new_figure(
    num_rows: int, num_columns: int, size: tuple[float, float] = (6.5, 4.5)
) -> tuple[Figure, Sequence[Axes]]:
    """Make a figure that needs no display, and its axes from left to right."""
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
    if curve.pale is not None:
        axes.plot(curve.x, curve.pale, color=look["color"], alpha=0.2)
    if curve.band is not None:
        low, high = curve.band
        axes.fill_betweenx(curve.y, low, high, color=look["color"], alpha=0.15)
    if curve.deviation is None:
        axes.plot(curve.x, curve.y, **look, markevery=places)
        return
    bars: dict[str, Any] = {"errorevery": places, "elinewidth": 0.8, "capsize": 2}
    axes.errorbar(curve.x, curve.y, curve.deviation, **bars, **look, markevery=places)


def _scale(axes: Axes, log: str) -> None:
    from matplotlib.ticker import MaxNLocator

    for name, axis in (("x", axes.xaxis), ("y", axes.yaxis)):
        if name in log:
            axes.set(**{f"{name}scale": "log"})
            _write_plain_ticks(axis)
        elif name == "x":  # rounds, or epochs
            axis.set_major_locator(MaxNLocator("auto", integer=True))


def _styles(count: int) -> list[dict[str, Any]]:
    """Give each of so many curves a colour, a marker and a line; 40 are different."""
    from matplotlib import colormaps

    colors = colormaps["tab10"].colors  # type: ignore[attr-defined]  # a list has them
    return [
        {
            "color": colors[i % len(colors)],
            "marker": _MARKERS[i % len(_MARKERS)],
            "linestyle": _LINES[i // len(colors) % len(_LINES)],
            "markersize": 5,
        }
        for i in range(count)
    ]


def _marked(curve: int, count: int, num_points: int) -> tuple[int, int]:
    """Give the first marked point of a curve, and the steps from one to the next.

    Markers of other curves stand elsewhere, unless all points have one.
    """
    step = max(-(-num_points // _NUM_MARKED), 1)
    return step * curve // count, step


def _write_plain_ticks(axis: Axis) -> None:
    """Mark 1, 2, 5, 10, ... on a logarithmic axis, or powers of ten on a long one."""
    from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

    low, high = axis.get_view_interval()
    subs = (1.0, 2.0, 5.0) if high < _FEW_DECADES * low else (1.0,)
    axis.set_major_locator(LogLocator(subs=subs))
    axis.set_major_formatter(StrMethodFormatter("{x:g}"))
    axis.set_minor_formatter(NullFormatter())


def _write_legend(figure: Figure, axes: Axes) -> None:
    """Name the curves below all axes, where long names take no room from them."""
    lines, names = axes.get_legend_handles_labels()
    room = int(_CHARACTERS_AN_INCH * figure.get_figwidth())
    wrapped = [textwrap.fill(name, 2 * room // 3) for name in names]
    width = max(max(map(len, name.splitlines())) for name in wrapped) + 8
    columns = min(max(1, room // width), len(names))
    figure.legend(
        lines, wrapped, loc="outside lower center", fontsize="small", ncols=columns
    )
