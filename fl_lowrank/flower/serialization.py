"""Checkpoint serialization: a JSON header, the bytes of all arrays, and a CRC-32.

The supported ("plain") values are None, booleans, numbers, strings, lists, dicts with
string or integer keys, NumPy arrays, tensors, and Flower's `ArrayRecord` and
`MetricRecord`. Tuples are restored as lists, and `LazyTensors` as dicts. A tensor
keeps its dtype, layout and ``requires_grad``, remains an `nn.Parameter` if it was one,
and returns to its device if the machine has that device.
Unlike pickle, reading executes no code.
"""

import json
import os
import struct
import zlib
from collections.abc import Iterator
from contextlib import suppress
from io import BufferedIOBase, BytesIO
from math import prod
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, MetricRecord

from ..errors import WireError
from ..model.lazy import Deferred, LazyTensors, bytes_of
from ..wire.framing import CHECKSUM_SIZE, Buffer, verify_file_checksum
from ..wire.payloads import num_bytes

type Plain = Any
#: The bytes of an array, or a tensor that is loaded when its bytes are needed.
type _Blob = Buffer | Deferred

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
    return [bytes(piece) for piece in Packed(value)]


class Packed:
    """A serialized value, whose pieces are produced one array at a time.

    Attributes
    ----------
    num_bytes : int
        The total size of the pieces.
    """

    def __init__(self, value: Plain) -> None:
        self._blobs: list[_Blob] = []
        head = json.dumps(_to_json(value, self._blobs)).encode()
        self._blobs.insert(0, _HEADER.pack(_MAGIC, VERSION, len(head)) + head)
        self.num_bytes = CHECKSUM_SIZE + sum(
            num_bytes({"": x.layout}) if isinstance(x, Deferred) else len(x)
            for x in self._blobs
        )

    def __iter__(self) -> Iterator[Buffer]:
        crc = 0
        for blob in self._blobs:
            piece = bytes_of(blob.load()) if isinstance(blob, Deferred) else blob
            crc = zlib.crc32(piece, crc)
            yield piece
        yield crc.to_bytes(CHECKSUM_SIZE, "little")


def unpack(data: bytes) -> Plain:
    """Deserialize what `pack` wrote; see `unpack_file`."""
    return unpack_file(BytesIO(data))


def unpack_file(file: BufferedIOBase) -> Plain:
    """Deserialize a file of what `pack` wrote, without a second copy in RAM.

    Raises
    ------
    WireError
        If the bytes are corrupted, or have another format.
    """
    size = file.seek(0, os.SEEK_END) - CHECKSUM_SIZE
    file.seek(0)
    verify_file_checksum(file, size, "checkpoint")
    if size < _HEADER.size:
        msg = f"checkpoint: expected a header, found only {size} bytes"
        raise WireError(msg)
    magic, version, length = _HEADER.unpack(file.read(_HEADER.size))
    if (magic, version) != (_MAGIC, VERSION):
        msg = (
            f"checkpoint: expected version {VERSION}, found {version}; it was written "
            "by another version of fl-lowrank"
        )
        raise WireError(msg)
    reader = _Reader(file, size - _HEADER.size)
    return reader.value(json.loads(reader.take(length)))


def _to_json(value: Plain, blobs: list[_Blob]) -> Any:
    """Return the JSON form of a value, and append its arrays to ``blobs``."""
    match value:
        case np.generic():
            return value.item()
        case np.ndarray():
            blobs.append(np.ascontiguousarray(value).reshape(-1).view(np.uint8).data)
            return {_TYPE: "numpy", "dtype": value.dtype.str, "shape": value.shape}
        case torch.Tensor():
            return _tensor_to_json(value, blobs)
        case Deferred():
            blobs.append(value)
            like = _tensor_to_json(torch.empty(0, dtype=value.layout.dtype), [])
            return like | {"shape": value.layout.shape}
        case LazyTensors():
            return _to_json(dict(value.sources), blobs)
        case ArrayRecord():
            arrays = []
            for name, array in value.items():
                blobs.append(array.data)
                description = (
                    array.dtype,
                    list(array.shape),
                    array.stype,
                    len(array.data),
                )
                arrays.append([name, *description])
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


def _tensor_to_json(tensor: torch.Tensor, blobs: list[_Blob]) -> dict[str, Any]:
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

    def __init__(self, file: BufferedIOBase, size: int) -> None:
        self._file, self._left = file, size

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
                        name: Array(dtype, tuple(shape), stype, self.take(size))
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

    def take(self, size: int) -> bytes:
        """Read the next bytes, but none past the end."""
        size = min(max(size, 0), self._left)
        self._left -= size
        return self._file.read(size)

    def _array(
        self, dtype: np.dtype[Any], shape: list[int]
    ) -> np.ndarray[Any, np.dtype[Any]]:
        data = self.take(prod(shape) * dtype.itemsize)
        return np.frombuffer(data, dtype).reshape(shape).copy()
