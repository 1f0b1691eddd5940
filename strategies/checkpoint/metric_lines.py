"""Converts the metrics of a round to a JSON line of a checkpoint, and back.

Flower's strategies may also return a plain dict, with values of any type. Its line
holds the packed items in Base64, so that NumPy values and tensors keep their types.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any

from flwr.app import MetricRecord

from fl_lowrank.flower.serialization import is_serializable, pack, unpack

from ..inner.plain_values import from_plain, to_plain


def encode_metrics(round_: int, metrics: Mapping[str, Any]) -> bytes:
    """Return the line of a round; a value that cannot be stored becomes its text."""
    if isinstance(metrics, MetricRecord):
        return json.dumps([round_, dict(metrics.items())]).encode()
    items = [[_make_storable(key), _make_storable(x)] for key, x in metrics.items()]
    return json.dumps([round_, b64encode(b"".join(pack(items))).decode()]).encode()


def decode_metrics(line: bytes) -> tuple[int, Mapping[str, Any]]:
    """Return the round and the metrics of a line."""
    round_, stored = json.loads(line)
    if isinstance(stored, str):
        return round_, dict(from_plain(unpack(b64decode(stored))))
    return round_, MetricRecord(stored)


def _make_storable(value: object) -> Any:
    plain = to_plain(value)
    return plain if is_serializable(plain) else str(value)
