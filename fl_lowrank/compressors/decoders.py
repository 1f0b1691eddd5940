"""Parsing, decoding and summation of the payloads of any compressor."""

from collections import ChainMap
from collections.abc import Sequence
from contextlib import nullcontext

import torch
from torch import Tensor

from ..errors import InputError, WireError
from ..numerics.entries import require_real
from ..numerics.partial_sums import add_all, merge_addends
from ..rng import stream
from ..runtime.default_device import cpu_by_default
from ..runtime.mps import move_off_mps
from ..types import Additive, Compressor, Kind, Payload, State, all_finite
from ..wire import payloads as wire
from ..wire.payloads import TensorLayout
from . import plugins, registry
from .common import addend, decode, decode_alone
from .registry import DECODERS

__all__ = [
    "DECODERS",
    "KINDS",
    "accumulate",
    "add",
    "addend",
    "decode",
    "decode_alone",
    "received",
    "unpack",
]


class _Kinds(ChainMap[int, Kind]):
    """A view of the registered kinds, in which an unknown code loads the plugins."""

    def __missing__(self, code: int) -> Kind:
        plugins.load()
        return registry.KINDS[code]


#: All payload kinds that can be decoded, by code.
KINDS = _Kinds(registry.KINDS)


def received(compressor: Compressor, x: Tensor, state: State | None = None) -> Tensor:
    """Compress and decode ``x``, and return C(x) as the receiver would see it."""
    before = compressor.init(tuple(x.shape)) if state is None else state
    return decode(compressor.encode(x, before, stream(0))[0])


@cpu_by_default()
def unpack(data: bytes, expect: TensorLayout | None = None) -> Payload:
    """Parse a message that `wire.pack` serialized.

    Parameters
    ----------
    data : bytes
        The message. It may be untrusted, since parsing is strict and bounded.
    expect : TensorLayout, optional
        Shape and dtype that the tensor must have. Without it, the message may declare
        up to 2^31 entries.

    Raises
    ------
    WireError
        If the bytes are not exactly one well-formed message.
    """
    return wire.unpack(data, KINDS, expect)


@cpu_by_default()
def accumulate(
    payloads: Sequence[Payload], weights: Sequence[float], out: Tensor
) -> None:
    """Add the weighted payloads to the dense sum ``out``, in place.

    Sparse and low-rank payloads are added without building a dense tensor for each, and
    sketches are summed before they are decoded.

    Raises
    ------
    WireError
        If the fields of a payload are inconsistent, or a sum of sketches cannot be
        decoded; ``out`` is then unchanged. Also if the sum overflows, which leaves
        ``out`` invalid.
    """
    require_real("accumulate", out.dtype)
    parts = list(zip(map(addend, payloads), weights, strict=True))
    # A tensor from inference mode can be modified only in that mode.
    with torch.inference_mode() if out.is_inference() else nullcontext():
        total = move_off_mps(out)
        add_all(merge_addends(parts), total)
        if total is not out:
            out.copy_(total)
    if not all_finite(total):
        msg = (
            f"accumulate: the sum of {len(payloads)} payloads overflows {out.dtype}; "
            "decode them one by one to find the faulty sender"
        )
        raise WireError(msg)


def add(payloads: Sequence[Payload]) -> Payload:
    """Sum payloads in compressed form, and return the sum as a payload.

    This allows in-network aggregation: a relay decodes no values, and serializes the
    sum like any other payload.

    Raises
    ------
    InputError
        If there are no payloads.
    WireError
        If the payloads differ in kind, shape, dtype or settings, if their compressor is
        not `Additive`, or if the sum cannot be represented.
    """
    if not payloads:
        msg = "add: expected at least one payload, found none"
        raise InputError(msg)
    first = payloads[0]
    for i, other in enumerate(payloads):
        if (other.kind, other.shape, other.dtype) != (
            first.kind,
            first.shape,
            first.dtype,
        ):
            msg = (
                f"add: payload 0 is a {first.kind.name} of {first.dtype}, "
                f"{first.shape}, and payload {i} a {other.kind.name} of "
                f"{other.dtype}, {other.shape}; omit it from the sum"
            )
            raise WireError(msg)
    cls = DECODERS[first.kind]
    if not issubclass(cls, Additive):
        msg = (
            f"add: payloads of kind {first.kind.name} cannot be summed undecoded; use "
            "accumulate, or send sketch(...)"
        )
        raise WireError(msg)
    return cls.add(payloads)
