"""Measures the metrics and config values that an app sends beside its arrays."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from flwr.app import RecordDict

from fl_lowrank.wire.requests import REQUEST_KEY

_NUMBER_BYTES = 8


def measure_content(content: RecordDict) -> Counter[str]:
    """Return the bytes of a message's metrics and config values, by key."""
    metrics = content.metric_records.values()
    return measure_records(*metrics, *content.config_records.values())


def measure_records(*records: Mapping[str, Any]) -> Counter[str]:
    """Return the bytes of each key and its value, except fl-lowrank's own."""
    sizes = Counter[str]()
    for record in records:
        for key, value in record.items():
            if not key.startswith(REQUEST_KEY):
                sizes[key] += measure_value(key) + measure_value(value)
    return sizes


def measure_value(value: object) -> int:
    """Return the bytes of a value; an app's own legacy proxies may pass any type."""
    if isinstance(value, str):
        value = value.encode(errors="replace")
    if isinstance(value, bytes | bytearray):
        return len(value)
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, Sequence):
        if set(map(type, value)) <= {int, float}:
            return _NUMBER_BYTES * len(value)
        return sum(map(measure_value, value))
    return getattr(value, "nbytes", _NUMBER_BYTES)
