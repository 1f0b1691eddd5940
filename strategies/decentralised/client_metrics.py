"""Aggregation of metrics over nodes, each of which evaluates its own model."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from flwr.app import Message, MetricRecord


def scalar_metrics(message: Message) -> dict[str, float]:
    """Return the scalar metrics of a reply."""
    return {
        key: float(value)
        for record in message.content.metric_records.values()
        for key, value in record.items()
        if not isinstance(value, list)
    }


def average_metrics(found: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Average each metric that a majority reports, over the nodes that report it."""
    return {key: _mean(_without_none(v)) for key, v in _columns(found).items()}


def summarize_metrics(found: Iterable[Mapping[str, float]]) -> MetricRecord:
    """Return mean, standard deviation and per-node values of each common metric.

    Only metrics that a majority of nodes reports are included. The list has NaN for
    nodes without the metric, which do not enter the mean and the deviation.
    """
    record = MetricRecord()
    for key, values in _columns(found).items():
        given = _without_none(values)
        mean = _mean(given)
        record[key] = mean
        # Use hypot, because squaring arbitrary client values could overflow.
        norm = math.hypot(*(value - mean for value in given))
        record.setdefault(f"{key}_deviation", norm / math.sqrt(len(given)))
        by_node = [math.nan if v is None else v for v in values]
        record.setdefault(f"{key}_agents", by_node)
    return record


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values)


def _without_none(values: Iterable[float | None]) -> list[float]:
    return [value for value in values if value is not None]


def _columns(found: Iterable[Mapping[str, float]]) -> dict[str, list[float | None]]:
    rows = list(found)
    counts = Counter(key for row in rows for key in row)
    keys = [key for key, count in counts.items() if 2 * count > len(rows)]
    return {key: [row.get(key) for row in rows] for key in keys}
