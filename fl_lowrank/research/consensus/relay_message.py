"""Wire format of the relay's message: a pending correction and optionally a model.

For a model of T arrays, the body inside `framing.seal` is::

    varint     T
    T times    varint length and UTF-8 name, byte dtype, varint dimensions, varints
    varint     length of the correction, then the correction; 0 for none
    rest       the complete public copy; empty for none
"""

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from ...codecs.numbers import write_varint
from ...errors import WireError
from ...model.codec import ModelCodec
from ...model.exact_arrays import as_payload, decode_exact
from ...model.group_table import MAX_TENSORS
from ...rng import Rng
from ...wire.framing import ARRAY_DTYPES, DTYPE_CODES, DTYPES, Reader, open_sealed, seal
from ...wire.payloads import MAX_DIMENSIONS, MAX_ENTRIES, Layout, TensorLayout

#: Key of the request in the config of the relay's message.
CONSENSUS_KEY = "fl-lowrank-consensus"
#: Config keys of a training request: the number of local steps that are due (the app
#: defines what a step is), and the zero-based index of the first one.
STEPS_KEY, FIRST_STEP_KEY = "local-steps", "first-local-step"

_MAX_NAME = 4096
_EXACT = ModelCodec("identity()")
#: The dtypes of payloads, in the order of their codes, and then those of other arrays.
_CODES = [*dict.fromkeys([*DTYPES.values(), *ARRAY_DTYPES.values()])]


@dataclass(frozen=True)
class RelayMessage:
    """The relay's message to one vertex.

    Attributes
    ----------
    layout : Layout
        Names, shapes and dtypes of the model, in order.
    flow : bytes
        The pending correction in float64, encoded by `ModelCodec`; empty for none.
    model : bytes
        The vertex's public copy, if its own model may be lost or out of sync; otherwise
        empty.
    """

    layout: Layout
    flow: bytes = b""
    model: bytes = b""

    def pack(self) -> bytes:
        """Serialize the message."""
        parts = [write_varint(len(self.layout))]
        for name, tensor in self.layout.items():
            text = name.encode()
            parts += [
                write_varint(len(text)),
                text,
                bytes([_CODES.index(tensor.dtype)]),
            ]
            parts += map(write_varint, (len(tensor.shape), *tensor.shape))
        parts += [write_varint(len(self.flow)), self.flow, self.model]
        return seal(*parts)

    @staticmethod
    def unpack(data: bytes) -> RelayMessage:
        """Parse a relay message; raise `WireError` if it is malformed."""
        reader = open_sealed(data)
        count = reader.varint(MAX_TENSORS, "number of arrays")
        layout = dict(_read_entry(reader) for _ in range(count))
        if len(layout) != count:
            msg = f"relay message: expected {count} arrays, found {len(layout)} names"
            raise WireError(msg)
        flow = reader.take(reader.varint(reader.left, "the length of the correction"))
        return RelayMessage(layout, flow, reader.take())


def lossless_bytes(tensors: Mapping[str, Tensor]) -> bytes:
    """Encode tensors losslessly; return empty bytes if there are none."""
    coded = {
        n: x if x.dtype in DTYPE_CODES else as_payload(x) for n, x in tensors.items()
    }
    return _EXACT.encode(coded, {}, Rng(0))[0] if tensors else b""


def decode_lossless(data: bytes | memoryview, layout: Layout) -> dict[str, Tensor]:
    """Invert `lossless_bytes`; raise `WireError` if the bytes hold other arrays."""
    bits = [name for name, t in layout.items() if t.dtype not in DTYPE_CODES]
    return decode_exact(data, layout, bits)


def _read_entry(reader: Reader) -> tuple[str, TensorLayout]:
    try:
        name = reader.take(reader.varint(_MAX_NAME, "length of a name")).decode()
    except UnicodeDecodeError as error:
        msg = "relay message: a name is not UTF-8"
        raise WireError(msg) from error
    (code,) = reader.take(1)
    if code >= len(_CODES):
        msg = f"relay message: array {name!r} has the unknown dtype {code}"
        raise WireError(msg)
    num_dimensions = reader.varint(MAX_DIMENSIONS, "number of dimensions")
    shape = tuple(reader.varint(MAX_ENTRIES, "size") for _ in range(num_dimensions))
    return name, TensorLayout(shape, _CODES[code])
