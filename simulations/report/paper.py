"""A folder's results as the rows of a paper's table and figure."""

from collections.abc import Sequence

from fl_lowrank.compare.paper.rows import Metric, PaperRow, PaperRows, Result

from .baseline import COMPRESSION_SETTINGS
from .differences import find_baseline, name_baseline, subtract_baseline
from .summary import (
    METRIC_NAMES,
    Summary,
    choose_metrics,
    describe_average,
    list_swept_keys,
)


def list_paper_rows(summaries: Sequence[Summary]) -> PaperRows:
    """Return the rows; the first swept setting of the task gives the columns."""
    metrics = [describe_metric(summaries, key) for key in choose_metrics(summaries)]
    rows = []
    for summary in summaries:
        baseline, facets = find_baseline(summary, summaries), summary.shown
        row = PaperRow(
            summary.name,
            method=facets.whole_method,
            heading=facets.heading,
            num_seeds=len(summary.runs),
            baseline=baseline.name if baseline else None,
            results={x: _read_result(summary, summaries, x.key) for x in metrics},
            message_bytes=summary.message_bytes,
            bytes_up=summary.bytes_up,
            bytes_down=summary.bytes_down,
            target=summary.fit.target if summary.fit else None,
            is_uncompressed=summary.is_uncompressed,
            sweep=facets.sweep,
        )
        rows.append(row)
    # A preset is a method, since it names the rows of the default uplink.
    swept = (key for key in list_swept_keys(summaries) if key != "preset")
    column = min(swept, key=COMPRESSION_SETTINGS.__contains__, default="")
    has_baseline = any(row.baseline for row in rows)
    return PaperRows(
        rows, metrics, name_baseline(summaries) if has_baseline else "", column
    )


def describe_metric(summaries: Sequence[Summary], key: str) -> Metric:
    """Return how tables and figures show the results of a metric."""
    if key == "loss":
        return Metric(key, METRIC_NAMES[key], "nats")
    average = describe_average(summaries, key)
    return Metric(key, METRIC_NAMES[key], "%", factor=100, digits=2, average=average)


def _read_result(summary: Summary, summaries: Sequence[Summary], key: str) -> Result:
    found = subtract_baseline(summary, summaries, key)
    difference = (found.mean, found.interval) if found else (None, None)
    return Result(*summary.describe_result(key), *difference)
