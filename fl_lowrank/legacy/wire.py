"""The format in which requests cross the legacy API.

A request replaces the ``parameters`` of a ``FitIns`` or ``EvaluateIns``. Its first
tensor holds the lengths of the client key and of the packed `Request`, then these two,
then the model's record as `coalescing.pack` writes it. The data of large arrays follow
as further tensors, which avoids a copy.

A compressed reply has one tensor, the packed `Reply`. A rejected request is answered
with a status whose message starts with `REJECTED`.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from flwr.app import Array, ArrayRecord

from ..errors import WireError
from ..flower import coalescing

#: The ``tensor_type`` of a request.
REQUEST_TYPE = "fl-lowrank-request/1"
REJECTED = "fl-lowrank rejected the request: "

_LENGTHS = struct.Struct("<HH")


def pack_model(model: ArrayRecord) -> list[bytes]:
    """Return the tensors of a model, which all requests with this model can share.

    Raises
    ------
    WireError
        If the model has too many arrays.
    """
    small, large = ArrayRecord(), []
    for name, array in model.items():
        if len(array.data) > coalescing.SMALL:
            large.append(array.data)
            array = Array(array.dtype, array.shape, array.stype, b"")
        small[name] = array
    packed = coalescing.pack(small)
    if packed is None:
        msg = f"a model of {len(model)} arrays is too large to list; join small arrays"
        raise WireError(msg)
    return [packed, *large]


def pack_request(client: str, request: bytes, model: Sequence[bytes]) -> list[bytes]:
    """Return the tensors of a request; ``model`` comes from `pack_model`."""
    key = client.encode()
    head = _LENGTHS.pack(len(key), len(request))
    return [b"".join((head, key, request, model[0])), *model[1:]]


def read_client_key(tensors: Sequence[bytes]) -> str:
    """Return the key under which the server knows the recipient of a request."""
    first = tensors[0] if tensors else b""
    length = int.from_bytes(first[:2], "little")
    return first[_LENGTHS.size : _LENGTHS.size + length].decode(errors="replace")


def unpack_request(tensors: Sequence[bytes]) -> tuple[bytes, ArrayRecord]:
    """Return the packed `Request` and the model; `WireError` if they are corrupted."""
    if not tensors or len(tensors[0]) < _LENGTHS.size:
        msg = "request: expected a header, found none; the message was truncated"
        raise WireError(msg)
    first, *large = tensors
    key_length, length = _LENGTHS.unpack_from(first)
    start = _LENGTHS.size + key_length
    model = coalescing.unpack(first[start + length :])
    missing = [name for name, array in model.items() if not array.data]
    if len(missing) != len(large):
        msg = f"request: expected {len(missing)} large arrays, found {len(large)}"
        raise WireError(msg)
    for name, data in zip(missing, large, strict=True):
        model[name] = Array(
            model[name].dtype, model[name].shape, model[name].stype, data
        )
    return first[start : start + length], model
