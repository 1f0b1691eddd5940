"""The binary format of client state, in files and in Flower's Context.

======  ==========================================================================
bytes   contents
======  ==========================================================================
8       ``FLM1`` and the length n of the header, little-endian
n       header: JSON with the protocol state and the sizes of the body's parts
4       CRC-32 of the above, little-endian
...     body: tensors in native byte order, each padded to 8 bytes; findings; payload
4       CRC-32 of the body
======  ==========================================================================

A file with only a header holds a newer protocol state for the body with the same
``ident``. Tensors that are in a previous file need not be written again: the header
then lists their names and that file's ``ident``. Reading allocates no more memory than
the size of the input. Truncated, corrupted or foreign data raise `WireError`.
"""

from __future__ import annotations

import json
import os
import struct
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from io import BufferedIOBase
from itertools import chain
from math import prod
from typing import Any, TypeAlias

import numpy as np
import torch

from fl_lowrank.errors import InputError, WireError
from fl_lowrank.feedback_state.client import REFERENCE, ClientState
from fl_lowrank.wire.framing import CHECKSUM_SIZE, DTYPES, checksum, verify_checksum

FRAME = struct.Struct("<4sI")
_MAGIC = b"FLM1"
_ALIGNMENT = 8
#: Dtypes by name. Residuals are floating-point; reference models may hold integers.
_MODEL_DTYPES = {str(t).removeprefix("torch."): t for t in DTYPES.values()}
_FLOATS = {n: _MODEL_DTYPES[n] for n in ("float16", "bfloat16", "float32", "float64")}

#: Fields of a `ClientState` that the header stores under the same names.
_STATE = ("feedback", "epoch", "seen", "base")
#: The name of `ClientState.error_dropped` in the stored state of all releases.
_ERROR_DROPPED = "gave_up"
#: Fields of a `ClientState` that hold tensors, by their names in the header. A field
#: that is None is omitted, as in the state of earlier releases.
_PARTS = {"tensors": "tensors", "before": "before", "codec": "state"}
#: Header key that locates the tensors of `ClientState.before` if they are in another
#: file.
_EARLIER = "earlier"
#: Name, dtype and shape of a tensor.
Entry: TypeAlias = tuple[str, torch.dtype, list[int]]


def serialize_state(
    memory: ClientState,
    *,
    owner: str = "",
    ident: str = "",
    with_body: bool = True,
    has_checksum: bool = True,
    earlier: str = "",
) -> list[bytes | memoryview]:
    """Serialize client state as a list of buffers, without copying its tensors.

    ``has_checksum=False`` writes zeros in place of the body's checksum, which is
    sufficient where the transport has its own checksum. If another file already holds
    the tensors of `ClientState.before`, pass that file's ``ident`` as ``earlier``.

    Raises
    ------
    InputError
        If the format does not support the dtype of a tensor.
    """
    head: dict[str, object] = {"ident": ident, "owner": owner, "fid": memory.fid.hex()}
    head |= {name: getattr(memory, name) for name in _STATE}
    head[_ERROR_DROPPED] = memory.error_dropped
    head["pending"], payload = memory.pending or (0, b"")
    body: list[bytes | memoryview] = []
    if with_body:
        head["order"] = sys.byteorder
        dtypes = _MODEL_DTYPES if memory.feedback == REFERENCE else _FLOATS
        names = {dtype: name for name, dtype in dtypes.items()}
        for part, field in _PARTS.items():
            if (tensors := getattr(memory, field)) is None:
                continue
            if field == "before" and earlier:
                head[_EARLIER] = earlier, [*tensors]
                continue
            if wrong := {t.dtype for t in tensors.values()} - names.keys():
                msg = f"memory: expected tensors of {', '.join(dtypes)}, found {wrong}"
                raise InputError(msg)
            head[part] = [(k, names[t.dtype], [*t.shape]) for k, t in tensors.items()]
            for tensor in tensors.values():
                raw = tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8)
                body += [raw.numpy().data, bytes(-raw.numel() % _ALIGNMENT)]
        head["findings"], head["payload"] = len(memory.findings), len(payload)
        body += memory.findings, payload
        body.append(checksum(*body) if has_checksum else bytes(CHECKSUM_SIZE))
    text = json.dumps(head).encode()
    framed = FRAME.pack(_MAGIC, len(text)) + text
    return [framed + checksum(framed), *body]


@dataclass(frozen=True)
class Header:
    """The parsed header of stored client state.

    Attributes
    ----------
    ident : str
        Id of the body that the header belongs to.
    owner : str
        Client key; empty in a Context, which belongs to one client.
    memory : ClientState
        The state without tensors; its pending payload is empty.
    parts : dict
        Names, dtypes and shapes of the tensors in the body, by field of `ClientState`.
    body_size : int
        Number of bytes after the header, including the checksum; 0 without a body.
    earlier : str
        Id of the file that holds the tensors of `ClientState.before`; empty for this
        file.
    names : list of str
        Names of the tensors in that file.
    findings_size : int
        Number of bytes of `ClientState.findings` in the body.
    """

    ident: str
    owner: str
    memory: ClientState
    parts: dict[str, list[Entry]]
    body_size: int
    earlier: str = ""
    names: list[str] = field(default_factory=list)
    findings_size: int = 0


def read_header(file: BufferedIOBase) -> Header:
    """Read and validate a header, leaving the file positioned at the body."""
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    frame = file.read(FRAME.size)
    if len(frame) < FRAME.size or not frame.startswith(_MAGIC):
        msg = f"memory: expected {_MAGIC!r} and a length, found {frame!r}"
        raise WireError(msg)
    end = FRAME.size + FRAME.unpack(frame)[1] + CHECKSUM_SIZE
    if end > size:
        msg = f"memory: expected a header of {end} bytes, found {size} bytes in total"
        raise WireError(msg)
    data = frame + file.read(end - FRAME.size)
    verify_checksum(data, "memory")
    try:
        head = _parse_header(json.loads(data[FRAME.size : -CHECKSUM_SIZE]))
    except (AttributeError, KeyError, TypeError, ValueError, RecursionError) as error:
        msg = f"memory: found an invalid header: {error!r}"
        raise WireError(msg) from error
    if head.body_size != size - end:
        msg = f"memory: expected a body of {head.body_size} bytes, found {size - end}"
        raise WireError(msg)
    return head


def _parse_header(plain: Mapping[str, Any]) -> Header:
    """Parse the JSON of a header; raise `ValueError` or similar if it is invalid."""
    if plain.get("order", sys.byteorder) != sys.byteorder:
        raise ValueError("expected this machine's byte order, found the opposite")
    dtypes = _MODEL_DTYPES if plain["feedback"] == REFERENCE else _FLOATS
    parts = {
        field: [(name, dtypes[dtype], [*shape]) for name, dtype, shape in plain[part]]
        for part, field in _PARTS.items()
        if part in plain
    }
    entries = [*chain.from_iterable(parts.values())]
    earlier, names = plain.get(_EARLIER, ("", []))
    texts = [
        plain["ident"],
        plain["owner"],
        plain["feedback"],
        earlier,
        *(e[0] for e in entries),
        *names,
    ]
    if not all(isinstance(text, str) for text in texts):
        raise TypeError(f"expected strings, found {texts}")
    if not isinstance(plain[_ERROR_DROPPED], bool):
        raise TypeError(f"expected true or false, found {plain[_ERROR_DROPPED]!r}")
    inc, seq = plain["seen"]
    findings, payload = plain.get("findings", 0), plain.get("payload", 0)
    numbers = [plain[name] for name in ("epoch", "base", "pending")]
    for number in chain(
        numbers, (inc, seq, findings, payload), *(shape for *_, shape in entries)
    ):
        if type(number) is not int or not 0 <= number < 2**64:
            raise ValueError(f"expected an unsigned 64-bit integer, found {number!r}")
    fid = bytes.fromhex(plain["fid"])
    if len(fid) != 16:
        raise ValueError(f"expected a run id of 16 bytes, found {len(fid)}")
    sizes = [prod(shape) * dtype.itemsize for _, dtype, shape in entries]
    filled = sum(size + -size % _ALIGNMENT for size in sizes)
    epoch, base, turn = numbers
    return Header(
        plain["ident"],
        plain["owner"],
        ClientState(
            fid,
            plain["feedback"],
            epoch,
            (inc, seq),
            base,
            pending=(turn, b"") if turn else None,
            error_dropped=plain[_ERROR_DROPPED],
        ),
        parts,
        filled + findings + payload + CHECKSUM_SIZE if "payload" in plain else 0,
        earlier,
        names,
        findings,
    )


def read_body(
    head: Header, file: BufferedIOBase, *, has_checksum: bool = True
) -> ClientState:
    """Read the body that follows a header; the tensors are views of one buffer."""
    body = np.empty(head.body_size, np.uint8).data
    if file.readinto(body) < len(body):
        msg = f"memory: expected a body of {len(body)} bytes, found a truncated one"
        raise WireError(msg)
    if has_checksum:
        verify_checksum(body, "memory")
    place = 0
    parts: dict[str, Any] = {}
    for part, entries in head.parts.items():
        parts[part] = {}
        for name, dtype, shape in entries:
            count = prod(shape)
            flat = torch.empty(0, dtype=dtype)
            if count:
                flat = torch.frombuffer(body, dtype=dtype, count=count, offset=place)
            try:
                parts[part][name] = flat.reshape(shape)
            except (RuntimeError, TypeError) as error:
                msg = (
                    f"memory: expected a valid shape for tensor {name!r}, found {shape}"
                )
                raise WireError(msg) from error
            place += flat.nbytes + -flat.nbytes % _ALIGNMENT
    pending, end = head.memory.pending, place + head.findings_size
    if pending is not None:
        pending = (pending[0], bytes(body[end:-CHECKSUM_SIZE]))
    findings = bytes(body[place:end])
    return replace(head.memory, pending=pending, findings=findings, **parts)
