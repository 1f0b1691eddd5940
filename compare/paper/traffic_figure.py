"""Figures for a column of a paper: a metric against traffic."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import cycle
from typing import TYPE_CHECKING

from .drawing import Curve, Panel, choose_styles, draw_panel, new_figure
from .figure_text import wrap_label, write_legend

if TYPE_CHECKING:
    from matplotlib.figure import Figure

#: The width and height without the legend, in inches, for a page of two columns.
_COLUMN_SIZE = (3.4, 2.3)
DPI = 300
BOTH_DIRECTIONS = "Uplink + downlink traffic (MB, log scale)"
#: Font sizes, in points: of the axes' labels, and of the ticks and the legend.
_LARGE, _SMALL = 8, 7
#: More bands than this merge into one color.
_MAX_BANDS = 3
#: The panels that fit beside each other on a page, and the characters of a title.
_MAX_COLUMNS, _TITLE_WIDTH = 2, 45
#: Lengths of dashes and gaps, in line widths, which tell curves apart without color.
_DASHES = ((), (4, 1.5), (1, 1), (5, 1, 1, 1), (8, 2), (3, 1, 1, 1, 1, 1), (2, 2))


def plot_traffic(
    curves: Mapping[str, Curve],
    ylabel: str,
    colors: Mapping[str, str],
    size: tuple[float, float] = _COLUMN_SIZE,
    xlabel: str = BOTH_DIRECTIONS,
) -> Figure:
    """Plot curves against bytes, in one panel without a title; see `plot_panels`."""
    return plot_panels([build_traffic_panel(xlabel, ylabel, curves)], colors, size)


def build_traffic_panel(
    xlabel: str, ylabel: str, curves: Mapping[str, Curve], title: str = ""
) -> Panel:
    """Return a panel of curves against bytes, with their bands if they are few."""
    if len(curves) > _MAX_BANDS:
        curves = {name: replace(curve, spread=None) for name, curve in curves.items()}
    return Panel(xlabel, ylabel, curves, title, log="x")


def plot_panels(
    panels: Sequence[Panel],
    colors: Mapping[str, str],
    size: tuple[float, float] = _COLUMN_SIZE,
    levels: Collection[str] = (),
) -> Figure:
    """Plot panels of the given `size` with one legend.

    The legend adds to the height, so that long names do not shrink the panels.
    `colors` is as in `choose_styles`. The curves in `levels` get no markers.
    """
    names = list(dict.fromkeys(name for panel in panels for name in panel.curves))
    looks = choose_styles(names, colors)
    for look, dashes in zip(looks.values(), cycle(_DASHES)):
        look.update(linestyle=(0, dashes), linewidth=0.9, markersize=2.8)
    for name in levels:
        looks[name]["marker"] = ""
    num_columns = min(len(panels), _MAX_COLUMNS)
    num_rows = -(-len(panels) // num_columns)
    figure, all_axes = new_figure(num_rows, num_columns, size)
    figure.set_dpi(DPI)
    for axes, panel in zip(all_axes, panels, strict=False):
        titled = replace(panel, title=wrap_label(panel.title, _TITLE_WIDTH))
        draw_panel(axes, titled, looks, is_narrow=True)
        axes.tick_params(labelsize=_SMALL)
        axes.title.set_fontsize(_LARGE)
        for axis in axes.xaxis, axes.yaxis:
            axis.label.set_fontsize(_LARGE)
            axis.get_offset_text().set_fontsize(_SMALL)
    for axes in all_axes[len(panels) :]:
        axes.remove()
    lines = [all_axes[0].plot([], [], **x, label=name)[0] for name, x in looks.items()]
    legend = write_legend(figure, lines, _SMALL)
    legend.set_frame_on(False)
    figure.set_figheight(num_rows * size[1] + legend.get_window_extent().height / DPI)
    return figure
