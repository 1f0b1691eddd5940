"""The figure for one column of a paper: accuracy against traffic."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from itertools import cycle
from typing import TYPE_CHECKING

from fl_lowrank.compare.drawing import (
    Curve,
    Panel,
    choose_styles,
    draw_panel,
    new_figure,
)
from fl_lowrank.compare.figure_text import write_legend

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
#: Lengths of dashes and gaps, in line widths, which tell curves apart without color.
_DASHES = ((), (4, 1.5), (1, 1), (5, 1, 1, 1), (8, 2), (3, 1, 1, 1, 1, 1), (2, 2))


def plot_traffic(
    curves: Mapping[str, Curve],
    ylabel: str,
    colors: Mapping[str, str],
    size: tuple[float, float] = _COLUMN_SIZE,
    xlabel: str = BOTH_DIRECTIONS,
    levels: Collection[str] = (),
) -> Figure:
    """Plot curves against bytes, in one panel without a title.

    The legend adds to the height in `size`, so that long names do not shrink the panel.
    `colors` is as in `choose_styles`. The curves in `levels` get no markers.
    """
    if len(curves) > _MAX_BANDS:
        curves = {name: replace(curve, spread=None) for name, curve in curves.items()}
    looks = choose_styles(list(curves), colors)
    for look, dashes in zip(looks.values(), cycle(_DASHES)):
        look.update(linestyle=(0, dashes), linewidth=0.9, markersize=2.8)
    for name in levels:
        looks[name]["marker"] = ""
    figure, (axes,) = new_figure(1, 1, size)
    figure.set_dpi(DPI)
    draw_panel(axes, Panel(xlabel, ylabel, curves, log="x"), looks, is_narrow=True)
    axes.tick_params(labelsize=_SMALL)
    for axis in axes.xaxis, axes.yaxis:
        axis.label.set_fontsize(_LARGE)
        axis.get_offset_text().set_fontsize(_SMALL)
    lines = [axes.plot([], [], **look, label=name)[0] for name, look in looks.items()]
    legend = write_legend(figure, lines, _SMALL)
    legend.set_frame_on(False)
    figure.set_figheight(size[1] + legend.get_window_extent().height / DPI)
    return figure
