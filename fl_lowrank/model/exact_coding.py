"""Encodes the arrays that are sent exactly.

Payloads support neither non-finite values nor unsigned integers wider than a byte. Such
arrays are sent as their bit patterns, viewed as signed integers, and are listed in the
`Manifest`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from ..rng import Rng
from ..types import all_finite
from ..wire.framing import DTYPES, Buffer
from ..wire.payloads import TensorLayout
from ..wire.protocol_versions import CLASSED
from .codec import Layout, ModelCodec

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def encode_exact(
    tensors: Mapping[str, Tensor], reads: int = CLASSED
) -> tuple[bytes, frozenset[str]]:
    """Encode arrays losslessly; also return the names of those sent as bit patterns.

    ``reads`` is the receiver's protocol version, as in `ModelCodec`.
    """
    coded = {name: as_payload(x) for name, x in tensors.items()}
    bits = frozenset(name for name, x in tensors.items() if coded[name] is not x)
    return ModelCodec("*: identity()", reads=reads).encode(coded, {}, Rng(0))[0], bits


def as_payload(x: Tensor) -> Tensor:
    """Return an array unchanged if payloads support it, else its bit patterns."""
    if x.dtype in DTYPES.values():
        needs_bits = x.is_floating_point() and not all_finite(x)
    else:
        needs_bits = x.element_size() in _INTEGERS
    return x.view(_INTEGERS[x.element_size()]) if needs_bits else x


def decode_exact(
    data: Buffer, layout: Layout, bits: Collection[str] = ()
) -> dict[str, Tensor]:
    """Decode the arrays that `encode_exact` encoded.

    Raises
    ------
    WireError
        If the bytes do not hold exactly these arrays.
    """
    coded = {
        name: TensorLayout(t.shape, _INTEGERS[t.dtype.itemsize]) if name in bits else t
        for name, t in layout.items()
    }
    decoded = ModelCodec.decode(data, coded)
    return {
        name: x.view(layout[name].dtype) if name in bits else x
        for name, x in decoded.items()
    }
