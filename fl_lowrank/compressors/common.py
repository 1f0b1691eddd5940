"""Decoding of any payload, and validation helpers shared by all compressors."""

import math

import torch
from torch import Tensor

from ..errors import DivergenceError, SettingError, WireError
from ..numerics.entries import allocate, largest_magnitude, working_dtype
from ..numerics.partial_sums import Addend, Dense, Factors, LowRankPlusSparse, add_all
from ..rng import Rng
from ..runtime.default_device import cpu_by_default
from ..types import Coding, Field, Kind, Payload, all_finite
from .registry import DECODERS

_MAX_BYTES = 1 << 62


@cpu_by_default()
def decode(payload: Payload) -> Tensor:
    """Reconstruct the tensor, with the payload's shape and dtype.

    Raises
    ------
    WireError
        If the fields of the payload contradict each other.
    """
    cls = DECODERS[payload.kind]
    return cls.decode(payload if cls.reads_nested else decode_nested_fields(payload))


@cpu_by_default()
def addend(payload: Payload) -> Addend:
    """Convert a payload to a term that can be accumulated into a dense sum.

    Raises
    ------
    WireError
        If the fields of the payload contradict each other.
    """
    cls = DECODERS[payload.kind]
    return cls.addend(payload if cls.reads_nested else decode_nested_fields(payload))


@cpu_by_default()
def decode_alone(payload: Payload) -> Tensor:
    """Reconstruct a tensor that need not be bit-identical on other machines.

    Compared with `decode`, this halves the time to multiply low-rank factors and uses
    less memory.
    """
    found = addend(payload)
    if isinstance(found, Dense):  # the addend is the decoded tensor
        return found.values
    if not isinstance(found, Factors | LowRankPlusSparse):
        return decode(payload)
    out = allocate(payload.shape, working_dtype(payload.dtype)).zero_()
    add_all([(found, 1.0)], out)
    return cast_and_reshape(payload, out)


def decode_nested_fields(payload: Payload) -> Payload:
    """Replace nested payloads by their decoded tensors, which decoders expect."""
    if not any(f.coding == Coding.NESTED for f in payload.fields.values()):
        return payload
    fields = {
        name: Field(Coding.RAW, decode(field.value).reshape(-1))
        if isinstance(field.value, Payload)
        else field
        for name, field in payload.fields.items()
    }
    return Payload(payload.kind, payload.shape, payload.dtype, fields)


def build_payload(kind: Kind, like: Tensor, **values: Tensor | Payload) -> Payload:
    """Build the payload of a tensor, with the codings that its format declares."""
    codings = zip(kind.fields, kind.codings, strict=True)
    fields = {name: Field(coding, values[name]) for name, coding in codings}
    return Payload(kind, tuple(like.shape), like.dtype, fields)


def keep_count(fraction: float | None, k: int | None, numel: int) -> int:
    """Return ``k``, or ``ceil(fraction * numel)``, clamped to [1, numel]."""
    if k is None:
        assert fraction is not None
        k = math.ceil(fraction * numel)
    return min(max(k, 1), numel)


def check_keep(who: str, fraction: float | None, k: int | None) -> None:
    """Raise `SettingError` unless either ``fraction`` or ``k`` is set and valid."""
    if (fraction is None) == (k is None):
        msg = (
            f"{who}: expected either fraction or k, found fraction={fraction} and "
            f"k={k}; write {who}(fraction=0.01) or {who}(k=100)"
        )
        raise SettingError(msg)
    if fraction is not None and not 0.0 < fraction <= 1.0:
        msg = f"{who}: expected fraction in (0, 1], found {fraction}"
        raise SettingError(msg)
    if k is not None and k < 1:
        msg = f"{who}: expected k of at least 1, found {k}"
        raise SettingError(msg)


def check_bytes(who: str, number: int) -> None:
    """Raise `SettingError` if a byte budget is outside [1, 2^62]."""
    if not 1 <= number <= _MAX_BYTES:
        msg = f"{who}: expected bytes in [1, 2^62], found {number}"
        raise SettingError(msg)


def require_valid(condition: bool, payload: Payload, what: str) -> None:
    """Raise `WireError`, describing the problem as ``what``, unless ``condition``."""
    if not condition:
        raise invalid_payload_error(payload, what)


def invalid_payload_error(payload: Payload, what: str) -> WireError:
    """Build the `WireError` that `require_valid` raises.

    Hot loops call this directly, so that ``what`` is formatted only on failure.
    """
    msg = (
        f"{payload.kind.name}: invalid payload for a tensor of shape {payload.shape}: "
        f"{what}; the message is corrupted or was encoded incorrectly"
    )
    return WireError(msg)


def cast_and_reshape(payload: Payload, flat: Tensor) -> Tensor:
    """Cast decoded values to the payload's dtype and shape, clipping on overflow.

    The input was finite, so clipping to the finite range never increases the error.
    """
    return cast_and_clip(payload, flat).reshape(payload.shape)


def cast_and_clip(payload: Payload, values: Tensor) -> Tensor:
    """Cast decoded values like `cast_and_reshape`, but keep their shape."""
    out = values.to(payload.dtype)
    if payload.dtype.is_floating_point and not all_finite(out):
        require_valid(not bool(out.isnan().any()), payload, "decodes to NaN")
        largest = torch.finfo(payload.dtype).max
        out = out.clamp(-largest, largest)
    return out


def check_scaling_overflow(who: str, x: Tensor, factor: float) -> None:
    """Raise `InputError` if ``x * factor`` would overflow the dtype of ``x``."""
    peak = float(largest_magnitude(x.detach()))
    check_peak_overflow(who, peak, x.dtype, factor)


def check_peak_overflow(
    who: str, peak: float, dtype: torch.dtype, factor: float
) -> None:
    """Raise `DivergenceError` if ``peak * factor`` would overflow ``dtype``."""
    if peak * factor > torch.finfo(dtype).max:
        msg = (
            f"{who}: entries up to {peak:.3g} times {factor:.3g} would overflow "
            f"{dtype}; scale the tensor down or use a wider dtype"
        )
        raise DivergenceError(msg)


def cast_if_finite(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Cast values to ``dtype``, or return them unchanged if any would overflow."""
    narrow = values.to(dtype)
    return narrow if all_finite(narrow) else values


def draw_seed(rng: Rng, purpose: str) -> int:
    """Draw a seed to send to the decoder; it has 63 bits so that it fits in int64."""
    return rng.child(purpose).key >> 1


def read_seed(payload: Payload) -> int:
    """Read the field ``seed`` of a payload."""
    seed = payload.tensor("seed")
    require_valid(seed.numel() == 1 and int(seed) >= 0, payload, "no seed")
    return int(seed)


def scale_by_power_of_two(x: Tensor, exponent: int) -> Tensor:
    """Multiply by ``2^exponent``, in two steps if the factor itself could overflow."""
    if abs(exponent) < 100:
        return x * 2.0**exponent
    half = exponent // 2
    return x * 2.0**half * 2.0 ** (exponent - half)
