"""``partition.png``: each client's samples by class."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fl_lowrank.compare.paper.drawing import new_figure, save_figure
from fl_lowrank.compare.paper.figure_text import make_literal, wrap_label

from .summary import Summary
from .task_line import describe_task

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_MAX_PANELS = 12
#: More classes or clients than this do not each get a label.
_MAX_LABELS = 20
_MAX_NAME = 24
_TITLE_WIDTH = 105


def write_partition_figure(path: Path, summaries: Sequence[Summary]) -> None:
    """Draw one heat map for each distinct partition of the rows' first seeds.

    Unlike stacked bars, a heat map needs no color for each class.
    """
    rows: list[Summary] = []
    for summary in summaries:
        is_new = all(summary.label_counts != row.label_counts for row in rows)
        if summary.label_counts and is_new and len(rows) < _MAX_PANELS:
            rows.append(summary)
    if not rows:
        return
    figure, panels = new_figure(len(rows), 1, (10, 4.5))
    for axes, row in zip(panels, rows, strict=True):
        title = describe_task(row.settings, row.num_clients, sorted(row.seeds)[:1])
        title += f"\n{row.name}" if len(rows) > 1 else ""
        _draw_counts(axes, row, title)
    save_figure(figure, path, dpi=150)  # a pixel for each of 1,000 clients


def _draw_counts(axes: Axes, row: Summary, title: str) -> None:
    from matplotlib.colors import LogNorm

    counts = np.array(row.label_counts)
    order = np.lexsort((-counts.sum(axis=1), counts.argmax(axis=1)))
    image = axes.imshow(
        counts[order].T,
        aspect="auto",
        cmap="viridis_r",
        norm=LogNorm(1, max(counts.max(), 10)),
        interpolation="nearest",
    )
    axes.figure.colorbar(image, label="Samples (white: none)", pad=0.02, format="%g")
    axes.set(xlabel="Clients, sorted by their largest class", ylabel="Class")
    axes.locator_params(integer=True)
    if len(order) <= _MAX_LABELS:
        axes.set_xticks(range(len(order)), map(str, order))
    names = row.config.get("task", {}).get("class_names", ())
    if 0 < len(names) <= _MAX_LABELS:
        # The default font lacks many scripts, so such classes keep their numbers.
        labels = [x[:_MAX_NAME] if x.isascii() else str(i) for i, x in enumerate(names)]
        axes.set_yticks(range(len(names)), labels, parse_math=False, usetex=False)
    totals = axes.inset_axes((0, 1.04, 1, 0.22), sharex=axes)
    totals.stairs(counts[order].sum(axis=1), np.arange(len(order) + 1) - 0.5, fill=True)
    totals.set_ylabel("Samples")
    totals.tick_params(bottom=False, labelbottom=False)
    make_literal(totals.set_title(wrap_label(title, _TITLE_WIDTH), fontsize="medium"))
