"""The formats of compression under Flower's secure aggregation, and its client side.

The server adds a `Plan` to the message that asks for masked arrays. The client's mod
replaces these arrays by one frame, and keeps the bits that the frame omits, for which
the server may ask in a second request. docs/development/wire-format.md describes the
bytes.

Nothing here sees a client's update: all results are functions of the masked reply, and
of what the server has sent.
"""

import struct
from collections.abc import Iterable, Mapping, Sequence
from io import BytesIO
from math import prod
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ConfigRecord, RecordDict
from numpy.lib import format as npy
from numpy.typing import NDArray

from ..codecs.numbers import write_varint
from ..errors import WireError
from ..flower.npy import read_array
from ..wire.framing import Reader, open_sealed, prefix_with_length, seal
from .windows import (
    Plan,
    Ranges,
    Window,
    count_packed_bytes,
    cut_differences,
    pack_masked,
    unpack_bits,
)

type Shapes = tuple[tuple[int, ...], ...]

#: Flower's record in each message of a secure aggregation, and its masked arrays.
STAGE_RECORD, MASKED_KEY = "secaggplus_configs", "masked_params"
#: Key of a ConfigRecord with the packed `Plan`, and of that value.
PLAN_KEY = "fl-lowrank-windows"
#: Key of the arrays that a second request asks for, and of the client's answer.
OMITTED_BITS_KEY = "fl-lowrank-omitted-bits"

_PLAN_MAGIC, _REPLY_MAGIC, _OMITTED_MAGIC = b"FP", b"FW", b"FO"
_PLAN = struct.Struct("<QddQBdI")
_SEED = struct.Struct("<Q")
#: The limits of a frame. A shape's nonzero lengths may multiply to `_MAX_LENGTH`.
_MAX_ARRAYS = 1 << 15
_MAX_DIMENSIONS = 32
_MAX_LENGTH = 1 << 40


def get_stage_record(content: RecordDict) -> Mapping[str, Any]:
    """Return Flower's record in a message; empty if there is none."""
    return content.config_records.get(STAGE_RECORD, ConfigRecord())


def find_masked_tensors(content: RecordDict) -> list[bytes] | None:
    """Return what a reply has in the place of masked arrays; None if it has nothing."""
    tensors: Any = get_stage_record(content).get(MASKED_KEY)
    is_list = isinstance(tensors, list) and all(isinstance(t, bytes) for t in tensors)
    return tensors if is_list else None


def are_uncompressed(tensors: Sequence[bytes]) -> bool:
    """Return whether masked tensors are as Flower's mod has written them."""
    return bool(tensors) and tensors[0].startswith(npy.MAGIC_PREFIX)


def holds_frame(content: RecordDict) -> bool:
    """Return whether a reply's masked arrays are compressed."""
    tensors = find_masked_tensors(content) or [b""]
    return tensors[0].startswith(_REPLY_MAGIC)


def pack_plan(plan: Plan) -> bytes:
    """Serialize a plan."""
    r = plan.ranges
    head = r.clipping, r.levels, r.modulus_bits, r.max_weight, r.num_clients
    windows = (bytes(window or (0, 0)) for window in plan.windows)
    return seal(_PLAN.pack(plan.seed, plan.dither, *head), *windows, magic=_PLAN_MAGIC)


def unpack_plan(data: object) -> Plan:
    """Parse a plan; raise `WireError` if it is malformed."""
    reader = open_sealed(data if isinstance(data, bytes) else b"", _PLAN_MAGIC)
    seed, dither, *fields = _PLAN.unpack(reader.take(_PLAN.size))
    ranges = Ranges(*fields)
    if not (ranges.is_valid and 0.0 <= dither < 1.0):
        msg = f"plan: expected valid ranges and dither, found {ranges} and {dither}"
        raise WireError(msg)
    windows = list[Window | None]()
    while reader.left:
        window = Window(*reader.take(2))
        if window.top > ranges.full_width.bits:
            msg = f"plan: expected a window within {ranges.full_width}, found {window}"
            raise WireError(msg)
        windows.append(window if window.bits else None)
    return Plan(ranges, seed, tuple(windows), dither)


def _select_window(
    plan: Plan, sent: Sequence[NDArray[Any]], index: int, shape: tuple[int, ...]
) -> Window | None:
    """Return the window of a returned array; None unless it has the sent shape."""
    is_planned = 0 <= index < min(len(sent), len(plan.windows))
    return plan.windows[index] if is_planned and sent[index].shape == shape else None


def compress_reply(
    reply: RecordDict, plan: Plan, received: Sequence[NDArray[Any]]
) -> bytes | None:
    """Replace the masked arrays of a reply by a frame; return the omitted bits.

    Returns None, and changes nothing, unless the reply has masked integers.
    """
    arrays = _read_integers(find_masked_tensors(reply) or [])
    if not arrays:
        return None
    examples: Any = reply.metric_records["fitres.num_examples"]["num_examples"]
    weight = plan.ranges.quantize_weight(examples)
    parts = [_SEED.pack(plan.seed)]
    omitted = dict[int, bytes]()
    for index, masked in enumerate(arrays, -1):  # the first array is the masked weight
        parts += map(write_varint, (masked.ndim, *masked.shape))
        window = _select_window(plan, received, index, masked.shape)
        if window is None:
            parts.append(pack_masked(masked, plan.ranges))
        else:
            cut = cut_differences(masked, received[index], weight, plan, window)
            parts += cut.checksums, cut.window
            omitted[index] = cut.omitted
    reply.config_records[STAGE_RECORD][MASKED_KEY] = [seal(*parts, magic=_REPLY_MAGIC)]
    return pack_omitted(plan.seed, omitted)


def _read_integers(tensors: Iterable[bytes]) -> list[NDArray[Any]]:
    """Return views of tensors; an empty list unless all of them hold integers."""
    arrays = []
    for data in tensors:
        x = read_array(data)
        if x is None or x.dtype.kind not in "iu":
            return []
        arrays.append(x)
    return arrays


class ExpandedArray(NamedTuple):
    """One array of a compressed reply, in the form that Flower sums and unmasks.

    Attributes
    ----------
    tensor : bytes
        The integers, with zeros in the place of the omitted bits.
    shape, num_bytes
        The array's shape, and the bytes that it has taken in the frame.
    window, checksums
        None for a packed array.
    """

    tensor: bytes
    shape: tuple[int, ...]
    num_bytes: int
    window: Window | None
    checksums: bytes | None


def expand_reply(
    tensors: Sequence[bytes], plan: Plan, sent: Sequence[NDArray[Any]]
) -> list[ExpandedArray]:
    """Parse a frame, whose first array is the masked weight.

    Raises
    ------
    WireError
        If the frame is damaged, exceeds a limit, or answers another plan.
    """
    if len(tensors) != 1:
        raise WireError(f"masked reply: expected one frame, found {len(tensors)}")
    reader = _open_frame(tensors[0], _REPLY_MAGIC, plan.seed)
    packed = Window(0, plan.ranges.modulus_bits)
    # The whole frame is checked before any array is expanded.
    arrays = list[ExpandedArray]()
    while reader.left or not arrays:
        if len(arrays) > _MAX_ARRAYS:
            msg = (
                f"masked reply: expected at most {_MAX_ARRAYS} arrays, found more; "
                "join small arrays"
            )
            raise WireError(msg)
        before = reader.left
        shape = _read_shape(reader)
        size = prod(shape)
        window = _select_window(plan, sent, len(arrays) - 1, shape)
        checksums = reader.take(plan.count_checksum_bytes(size)) if window else None
        data = reader.take(count_packed_bytes(size, (window or packed).bits))
        num_bytes = before - reader.left
        arrays.append(ExpandedArray(data, shape, num_bytes, window, checksums))
    if (shape := arrays[0].shape) != (1,):
        raise WireError(f"masked reply: expected one weight, found the shape {shape}")
    for i, x in enumerate(arrays):
        tensor = _expand_array(x.tensor, x.shape, x.window or packed, plan.ranges)
        arrays[i] = x._replace(tensor=tensor)
    return arrays


def _read_shape(reader: Reader) -> tuple[int, ...]:
    ndim = reader.varint(_MAX_DIMENSIONS, "the number of dimensions")
    shape = tuple(reader.varint(_MAX_LENGTH, "a dimension") for _ in range(ndim))
    # An empty array takes no bytes, but NumPy still multiplies its other lengths.
    if prod(length for length in shape if length) > _MAX_LENGTH:
        msg = (
            f"masked reply: expected lengths whose product is at most {_MAX_LENGTH}, "
            f"found the shape {shape}"
        )
        raise WireError(msg)
    return shape


def read_shapes(tensors: Sequence[bytes]) -> Shapes:
    """Return the shapes of a reply's tensors; `WireError` unless all hold numbers."""
    shapes = []
    for data in tensors:
        if (x := read_array(data)) is None:
            raise WireError("masked reply: expected NumPy arrays, found other bytes")
        shapes.append(x.shape)
    return tuple(shapes)


def _expand_array(
    data: bytes, shape: tuple[int, ...], window: Window, ranges: Ranges
) -> bytes:
    # Sums may wrap around in 32 bits, which halves the RAM; NumPy warns for scalars.
    dtype = np.dtype("<u4" if shape and ranges.modulus_bits <= 32 else "<i8")
    file = BytesIO()
    header = {"descr": dtype.str, "fortran_order": False, "shape": shape}
    npy.write_array_header_1_0(file, header)
    for chunk in unpack_bits(data, prod(shape), window.bits):
        file.write((chunk.astype(dtype, copy=False) << window.shift).data)
    return file.getvalue()


def pack_omitted(seed: int, omitted: Mapping[int, bytes]) -> bytes:
    """Serialize the omitted bits of arrays by index; a second request has no bits."""
    parts = [_SEED.pack(seed)]
    for index, data in omitted.items():
        parts += write_varint(index), prefix_with_length(data)
    return seal(*parts, magic=_OMITTED_MAGIC)


def unpack_omitted(data: object, seed: int) -> dict[int, bytes]:
    """Invert `pack_omitted`; raise `WireError` if it is damaged or of another round."""
    reader = _open_frame(data, _OMITTED_MAGIC, seed)
    omitted = {}
    while reader.left:
        index = reader.varint(_MAX_LENGTH, "the index of an array")
        omitted[index] = reader.take_framed()
    return omitted


def select_omitted(stored: object, request: object) -> bytes:
    """Answer a second request; raise `WireError` if the stored bits are not its own."""
    reader = open_sealed(request if isinstance(request, bytes) else b"", _OMITTED_MAGIC)
    (seed,) = _SEED.unpack(reader.take(_SEED.size))
    if not stored:
        raise WireError("expected the omitted bits in the client's state, found none")
    wanted = unpack_omitted(request, seed)
    kept = unpack_omitted(stored, seed)
    return pack_omitted(seed, {i: data for i, data in kept.items() if i in wanted})


def _open_frame(data: object, magic: bytes, seed: int) -> Reader:
    reader = open_sealed(data if isinstance(data, bytes) else b"", magic)
    if reader.take(_SEED.size) != _SEED.pack(seed):
        raise WireError("expected the bits of this round, found those of another")
    return reader
