"""The metrics that a ledger adds to those of an app, and those that the log shows."""

from collections.abc import Iterable, Mapping
from typing import Any, cast

from flwr.app import MetricRecord

from ..ledger import Ledger

_MOMENTS = "up", "up_dense", "down", "down_dense"
#: All keys of `Ledger.round`, and those that the log shows.
METRIC_KEYS = frozenset(
    Ledger(moments={0: dict.fromkeys(_MOMENTS, 0)}, errors={0: (0.0, 1)}).round(0)
)
_LOGGED_KEYS = ("bytes_up", "bytes_up_dense")
#: The keys that include a round's evaluation, and so grow after its aggregation.
KEYS_WITH_EVALUATION = frozenset(
    (
        "bytes_up_evaluate",
        "bytes_down_evaluate",
        "bytes_down_dense",
        "bytes_up_socket",
        "bytes_down_socket",
    )
)


def select_logged_metrics(
    metrics: Mapping[str, Any], app_keys: Iterable[str] = ()
) -> MetricRecord:
    """Select the metrics of a round to log: the app's own, and the uplink bytes.

    ``app_keys`` are those of `METRIC_KEYS` that hold values of the app. All metrics
    remain available in the result and in `Ledger.rounds`.
    """
    omitted = METRIC_KEYS.difference(_LOGGED_KEYS, app_keys)
    return rebuild_metrics(
        metrics, {k: v for k, v in metrics.items() if k not in omitted}
    )


def rebuild_metrics(
    original: Mapping[str, Any], values: dict[str, Any]
) -> MetricRecord:
    """Return values in the form of an app's metrics: a record, or else a plain dict.

    Flower accepts a dict in place of a record, with values that a record would refuse.
    """
    if isinstance(original, MetricRecord):
        return MetricRecord(values)
    return cast(MetricRecord, values)
