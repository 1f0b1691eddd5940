"""The figure of runs with byte limits: accuracy against the limit."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from fl_lowrank.compare.paper.drawing import (
    BASELINE_COLOR,
    DEFAULT_COLOR,
    Curve,
    Panel,
    draw_panels,
)

from ..config import LIMIT_KEYS, NO_LIMIT
from ..storage.results import (
    DURATION_SETTINGS,
    LIMITED,
    changed_settings,
    stored_settings,
)
from .differences import find_baseline
from .paper import describe_metric
from .summary import Summary, choose_metrics
from .task_line import describe_rows

UNCOMPRESSED, UNLIMITED = "uncompressed", "no limit"


def write_limits_figure(path: Path, summaries: Sequence[Summary]) -> bool:
    """Draw the rows that differ only in their limits; return whether there are any.

    No figure is drawn if limited rows differ in other settings too.
    """
    limited = sorted((s for s in summaries if s.is_limited), key=_get_smaller_limit)
    limits = [_get_smaller_limit(summary) for summary in limited]
    alike = [s for s in summaries if limited and _differs_in_limits(s, limited[0])]
    if len(set(limits)) < 2 or len(limited) > sum(s.is_limited for s in alike):
        return False
    references = {}
    baseline = find_baseline(limited[0], summaries)
    if baseline is not None and baseline.is_uncompressed:
        references[UNCOMPRESSED] = baseline
    if unlimited := [summary for summary in alike if not summary.is_limited]:
        references[UNLIMITED] = unlimited[0]
    rows = [*references.values(), *limited]
    metrics = choose_metrics(rows)[-1:]
    metrics += [LIMITED] * all(row.has_metric(LIMITED) for row in rows)
    panels = []
    for metric in metrics:
        shown = describe_metric(rows, metric)
        results = [shown.factor * row.read_results(metric) for row in rows]
        levels = {name: results.pop(0).mean() for name in references}
        points = [(x, y.tolist()) for x, y in zip(limits, results, strict=True)]
        panels.append(build_panel(shown.axis_label, points, levels))
    draw_limits(path, panels, describe_rows(rows))
    return True


def build_panel(
    ylabel: str,
    points: Sequence[tuple[float, Sequence[float]]],
    levels: Mapping[str, float],
) -> Panel:
    """Return a panel of the results by limit and seed, with horizontal lines."""
    limits, results = zip(*points, strict=True)
    ends = min(limits), max(limits)
    curves = {name: Curve(ends, (y, y)) for name, y in levels.items()}
    spread = list(map(min, results)), list(map(max, results))
    curves["limited"] = Curve(limits, list(map(np.mean, results)), spread=spread)
    return Panel("Limit (bytes per round)", ylabel, curves, log="x", xticks=limits)


def draw_limits(path: Path, panels: Sequence[Panel], task: str) -> None:
    """Draw the panels of `build_panel` side by side."""
    colors = {UNCOMPRESSED: BASELINE_COLOR, UNLIMITED: DEFAULT_COLOR}
    draw_panels(path, panels, size=(4.6, 3.6), colors=colors, task=task)


def _get_smaller_limit(summary: Summary) -> int:
    limits = (summary.settings[key] for key in LIMIT_KEYS)
    return min(int(limit) for limit in limits if limit != NO_LIMIT)


def _differs_in_limits(row: Summary, other: Summary) -> bool:
    """Return whether two rows are equal apart from their limits."""
    if not row.settings or row.num_clients != other.num_clients:
        return False
    keys = changed_settings(*(stored_settings(s.config) for s in (row, other)))
    return set(keys) <= {*LIMIT_KEYS, *DURATION_SETTINGS}
