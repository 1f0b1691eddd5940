"""Checkpoint serialization: a JSON header, the bytes of all arrays, and a CRC-32.

The supported ("plain") values are None, booleans, numbers, strings, lists, dicts with
string or integer keys, NumPy arrays, tensors, and Flower's `ArrayRecord` and
`MetricRecord`. Tuples are restored as lists. A tensor keeps its dtype, layout and
``requires_grad``, remains an `nn.Parameter` if it was one, and returns to its device if
the machine has that device. Unlike pickle, reading executes no code.
"""

from __future__ import annotations

import json
import struct
from contextlib import suppress
from math import prod
from typing import Any, TypeAlias

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, MetricRecord

from ..errors import WireError
from ..wire.framing import checksum, verify_checksum

Plain: TypeAlias = Any

_MAGIC = b"FC"
VERSION = 1
_HEADER = struct.Struct("<2sHQ")
_TYPE = "__type__"
#: Integer dtypes by their size in bytes.
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32}


def is_serializable(value: Plain) -> bool:
    """Return whether `pack` can serialize a value."""
    if value is None or isinstance(value, bool | int | float | str):
        return True
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "biufc"
    if isinstance(value, np.generic):
        return value.dtype.kind in "biuf"
    if isinstance(value, torch.Tensor | ArrayRecord | MetricRecord):
        return True
    if isinstance(value, list | tuple):
        return all(map(is_serializable, value))
    if isinstance(value, dict):
        return _TYPE not in value and all(
            isinstance(k, str | int) and is_serializable(v) for k, v in value.items()
        )
    return False


def pack(value: Plain) -> list[bytes]:
    """Serialize a plain value; the bytes are returned in pieces to avoid a copy."""
    blobs: list[bytes] = []
    head = json.dumps(_to_json(value, blobs)).encode()
    parts = [_HEADER.pack(_MAGIC, VERSION, len(head)), head, *blobs]
    return [*parts, checksum(*parts)]


def unpack(data: bytes) -> Plain:
    """Deserialize what `pack` wrote.

    Raises
    ------
    WireError
        If the bytes are corrupted, or have another format.
    """
    body = verify_checksum(data, "checkpoint")
    if len(body) < _HEADER.size:
        msg = f"checkpoint: expected a header, found only {len(body)} bytes"
        raise WireError(msg)
    magic, version, length = _HEADER.unpack_from(body)
    if (magic, version) != (_MAGIC, VERSION):
        msg = (
            f"checkpoint: expected version {VERSION}, found {version}; it was written "
            "by another version of fl-lowrank"
        )
        raise WireError(msg)
    start = _HEADER.size + length
    return _Reader(body[start:]).value(json.loads(bytes(body[_HEADER.size : start])))


def _to_json(value: Plain, blobs: list[bytes]) -> Any:
    """Return the JSON form of a value, and append its arrays to ``blobs``."""
    match value:
        case np.generic():
            return value.item()
        case np.ndarray():
            blobs.append(np.ascontiguousarray(value).tobytes())
            return {_TYPE: "numpy", "dtype": value.dtype.str, "shape": value.shape}
        case torch.Tensor():
            return _tensor_to_json(value, blobs)
        case ArrayRecord():
            arrays = []
            for name, array in value.items():
                blobs.append(array.data)
                about = (array.dtype, list(array.shape), array.stype, len(array.data))
                arrays.append([name, *about])
            return {_TYPE: "arrays", "arrays": arrays}
        case MetricRecord():
            return {_TYPE: "metrics", "metrics": dict(value.items())}
        case list() | tuple():
            return [_to_json(v, blobs) for v in value]
        case dict() if all(isinstance(key, str) for key in value):
            return {k: _to_json(v, blobs) for k, v in value.items()}
        case dict():  # JSON would turn integer keys into strings
            return {_TYPE: "items", "items": _to_json([*value.items()], blobs)}
    return value


def _tensor_to_json(tensor: torch.Tensor, blobs: list[bytes]) -> dict[str, Any]:
    """Return the JSON form of a tensor, and append its bytes to ``blobs``."""
    values = tensor.detach().cpu().resolve_conj().resolve_neg()
    properties = {
        _TYPE: "torch",
        "device": None if tensor.device.type == "cpu" else str(tensor.device),
        "requires_grad": tensor.requires_grad,
        "parameter": isinstance(tensor, torch.nn.Parameter),
    }
    described: dict[str, Any] = {k: v for k, v in properties.items() if v}
    if values.layout != torch.strided:
        coo = values.to_sparse().coalesce()
        sparse = _to_json([coo.indices(), coo.values(), [*coo.shape]], blobs)
        return described | {"sparse": sparse, "layout": _name_in_torch(values.layout)}
    try:
        array = values.numpy()
    except TypeError:  # NumPy lacks the dtype, such as bfloat16: store the bit patterns
        described["view"] = _name_in_torch(values.dtype)
        array = values.view(_INTEGERS[values.itemsize]).numpy()
    return {**_to_json(array, blobs), **described}


def _name_in_torch(value: torch.dtype | torch.layout) -> str:
    return str(value).removeprefix("torch.")


class _Reader:
    """Rebuilds values, reading their arrays in the order in which they were written."""

    def __init__(self, blobs: memoryview) -> None:
        self._blobs = blobs

    def value(self, found: Any) -> Plain:
        """Rebuild one value."""
        match found:
            case list():
                return [self.value(v) for v in found]
            case {"__type__": "numpy"}:
                return self._array(np.dtype(found["dtype"]), found["shape"])
            case {"__type__": "torch"}:
                return self._tensor(found)
            case {"__type__": "items"}:
                return dict(self.value(found["items"]))
            case {"__type__": "arrays"}:
                return ArrayRecord(
                    {
                        name: Array(dtype, tuple(shape), stype, bytes(self._take(size)))
                        for name, dtype, shape, stype, size in found["arrays"]
                    }
                )
            case {"__type__": "metrics"}:
                return MetricRecord(found["metrics"])
            case dict():
                return {k: self.value(v) for k, v in found.items()}
        return found

    def _tensor(self, found: dict[str, Any]) -> torch.Tensor:
        if "sparse" in found:
            parts = self.value(found["sparse"])
            tensor = torch.sparse_coo_tensor(*parts, check_invariants=True).coalesce()
            tensor = tensor.to_sparse(layout=vars(torch)[found["layout"]])
        else:
            array = self._array(np.dtype(found["dtype"]), found["shape"])
            tensor = torch.from_numpy(array)
        if "view" in found:
            tensor = tensor.view(vars(torch)[found["view"]])
        if "device" in found:
            # PyTorch raises either if this machine lacks the device.
            with suppress(AssertionError, RuntimeError):
                tensor = tensor.to(found["device"])
        requires_grad = found.get("requires_grad", False)
        if found.get("parameter"):
            return torch.nn.Parameter(tensor, requires_grad)
        return tensor.requires_grad_(requires_grad)

    def _take(self, size: int) -> memoryview:
        taken, self._blobs = self._blobs[:size], self._blobs[size:]
        return taken

    def _array(
        self, dtype: np.dtype[Any], shape: list[int]
    ) -> np.ndarray[Any, np.dtype[Any]]:
        data = self._take(prod(shape) * dtype.itemsize)
        return np.frombuffer(data, dtype).reshape(shape).copy()
