"""Reads, decodes and sums payloads, whichever compressor has made them."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from .compressors.common import DECODERS, addend, decode, decode_alone
from .errors import InputError, WireError
from .mps import move_off_mps
from .numerics.partial_sums import add_all, merge
from .plugins import KINDS
from .rng import stream
from .types import Additive, Compressor, Payload, State, all_finite
from .wire import payloads as wire
from .wire.payloads import TensorLayout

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


def received(compressor: Compressor, x: Tensor, state: State | None = None) -> Tensor:
    """Give C(x): what the other end decodes from a message of ``x``."""
    before = compressor.init(tuple(x.shape)) if state is None else state
    return decode(compressor.encode(x, before, stream(0))[0])


def unpack(data: bytes, expect: TensorLayout | None = None) -> Payload:
    """Read a message that `wire.pack` wrote.

    Parameters
    ----------
    data : bytes
        The message, from anyone: reading is strict and bounded.
    expect : TensorLayout, optional
        Shape and dtype that the tensor must have. Without them the message may announce
        up to 2^31 entries.

    Raises
    ------
    WireError
        If the bytes are not exactly one well-formed message.
    """
    return wire.unpack(data, KINDS, expect)


def accumulate(
    payloads: Sequence[Payload], weights: Sequence[float], out: Tensor
) -> None:
    """Add the weighted payloads to the dense sum ``out``, in place.

    Sparse and low-rank payloads are added without a dense tensor for each, and sketches
    are summed before they are decoded.

    Raises
    ------
    WireError
        If the fields of a payload contradict each other, or a sum of sketches cannot
        be decoded; ``out`` is then as it was. If the sum overflows: ``out`` is spoilt.
    """
    parts = zip(map(addend, payloads), weights, strict=True)
    total = move_off_mps(out)
    add_all(merge(list(parts)), total)
    if total is not out:
        out.copy_(total)
    if not all_finite(total):
        msg = (
            f"accumulate: the sum of {len(payloads)} payloads overflows {out.dtype}; "
            "a sender is at fault, decode them one by one to find it"
        )
        raise WireError(msg)


def add(payloads: Sequence[Payload]) -> Payload:
    """Sum payloads without decoding them; the sum is a payload again.

    A relay may do so: it decodes no value, and the sum is packed like any other
    payload.

    Raises
    ------
    InputError
        If there are no payloads.
    WireError
        If they differ in kind, shape, dtype or settings, if their kind is not
        `Additive`, or if the sum does not fit.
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
                f"{other.dtype}, {other.shape}; leave it out"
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
