"""Converts a strategy's values to the types that a checkpoint stores, and back.

A value of another type becomes a dict with the name of its type and its content.
"""

from collections.abc import Callable
from typing import Any

import flwr
import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

_TYPE, _CONTENT = "__saved_type__", "content"
#: The legacy API's model, if Flower still has that API.
_PARAMETERS: Any = getattr(getattr(flwr, "common", None), "Parameters", None)

#: For the name of each type: its class, a function that returns the content of a value,
#: and a function that builds the value from its content.
_TYPES: dict[str, tuple[Any, Callable[[Any], Any], Callable[[Any], Any]]] = {
    "tuple": (tuple, list, tuple),
    "set": (set, list, set),
    "number": (np.number, np.array, lambda x: x[()]),  # as sums of 0-d arrays are
    "bytes": (bytes, lambda data: np.frombuffer(data, np.uint8), np.ndarray.tobytes),
    "Array": (Array, lambda x: ArrayRecord({"array": x}), lambda x: x["array"]),
    "ConfigRecord": (ConfigRecord, dict, ConfigRecord),
    "RecordDict": (RecordDict, dict, RecordDict),
    "Parameters": (
        _PARAMETERS or (),
        lambda model: [[*map(bytes, model.tensors)], model.tensor_type],
        lambda content: _PARAMETERS(*content),
    ),
}


def to_plain(value: Any) -> Any:
    """Convert a value, also inside lists and dicts; unknown types stay as they are."""
    for name, (cls, read_content, _) in _TYPES.items():
        if isinstance(value, cls):
            return {_TYPE: name, _CONTENT: to_plain(read_content(value))}
    if isinstance(value, list):
        return [to_plain(item) for item in value]
    if isinstance(value, dict):
        return {key: to_plain(item) for key, item in value.items()}
    return value


def from_plain(plain: Any) -> Any:
    """Return the value that `to_plain` has converted."""
    if isinstance(plain, list):
        return [from_plain(item) for item in plain]
    if not isinstance(plain, dict):
        return plain
    if _TYPE in plain:
        _, _, build = _TYPES[plain[_TYPE]]
        return build(from_plain(plain[_CONTENT]))
    return {key: from_plain(item) for key, item in plain.items()}
