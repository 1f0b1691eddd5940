"""Checks of edge-case inputs: zeros, tiny tensors, and extreme or non-finite values."""

import math

import torch

from ...compressors import decoders
from ...errors import CompressionError, InputError
from ...types import Compressor, Shape
from ...wire import payloads
from .examples import (
    NAMES,
    examples,
    fresh,
    gaussian,
    report_exceptions,
    require,
    rng_for,
)


def check_zero_maps_to_zero(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that ``C(0) = 0`` exactly, with both a fresh and a used state."""
    zero = torch.zeros(shape, dtype=dtype, device=device)
    _, warm = compressor.encode(
        gaussian(shape, dtype, device), fresh(compressor, zero), rng_for("warm")
    )
    for state in (fresh(compressor, zero), warm):
        payload, _ = compressor.encode(zero, state, rng_for("zero"))
        y = decoders.decode(decoders.unpack(payloads.pack(payload)))
        require(not bool(y.any()), compressor, zero, "zero does not decode to zero")


def check_handles_scalar_empty_and_one(
    compressor: Compressor,
    shape: Shape = (),
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that tensors with no entry, one entry or this ``shape`` round-trip."""
    for small in {(), (0,), (0, 3), (3, 0), (1,), (1, 1), shape}:
        # Without entries all examples are equal.
        names = NAMES if math.prod(small) else NAMES[:1]
        for name, x in examples(small, dtype, device, names).items():
            with report_exceptions(compressor, small, dtype):
                payload, _ = compressor.encode(x, fresh(compressor, x), rng_for(name))
                y = decoders.decode(decoders.unpack(payloads.pack(payload)))
            if y.shape != x.shape or not bool(torch.isfinite(y).all()):
                require(False, compressor, x, f"{name}: decodes to {y}")


def check_rejects_nan_and_inf(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that NaN and infinity raise an `InputError` with a message."""
    for bad in (float("nan"), float("inf"), float("-inf")):
        x = gaussian(shape, dtype, device).reshape(-1)
        if not x.numel():
            return
        x[x.numel() // 2] = bad
        x = x.reshape(shape)
        try:
            compressor.encode(x, fresh(compressor, x), rng_for("bad"))
        except InputError as error:
            require(bool(str(error)), compressor, x, "InputError without a message")
        else:
            require(
                False,
                compressor,
                x,
                f"accepts {bad}; call fl_lowrank.check_input in encode",
            )


def check_large_and_tiny_numbers(
    compressor: Compressor,
    shape: Shape,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
) -> None:
    """Check that extreme magnitudes are rejected or decode to finite values.

    `encode` must never produce a message that cannot be decoded. It may raise only
    `InputError`, and only for values within a factor of 10,000 of the dtype's maximum.
    """
    info = torch.finfo(dtype)
    names = ("normal", "all equal", "heavy tails", "rank one, zero columns")
    for magnitude in (info.max, info.max / 3, info.max / 1e5, info.tiny, info.tiny / 8):
        for name, x in examples(shape, torch.float64, device, names).items():
            if not bool(x.any()):
                continue
            x = (x / x.abs().max() * magnitude).to(dtype)
            try:
                payload, _ = compressor.encode(x, fresh(compressor, x), rng_for(name))
            except InputError:
                refusable = magnitude > info.max / 1e4
                require(
                    refusable, compressor, x, f"{name}: {magnitude:.3g} is rejected"
                )
                continue
            try:
                decoders.decode(decoders.unpack(payloads.pack(payload)))
            except CompressionError as error:
                require(
                    False,
                    compressor,
                    x,
                    f"{name}: entries up to {magnitude:.3g} are encoded and cannot be "
                    f"decoded ({error}); raise InputError in encode",
                )
