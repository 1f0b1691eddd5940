"""Helpers for the compressor tests."""

from unittest.mock import patch

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.types import Compressor, Payload, State, Unbiased


def send(
    compressor: Compressor | str, x: Tensor, key: int = 0, state: State | None = None
) -> Tensor:
    """Encode and decode ``x``, with the random stream ``key``.

    Only the draw with key 0 is also serialized, which keeps repeated draws fast.
    """
    c = fll.parse(compressor) if isinstance(compressor, str) else compressor
    start = c.init(tuple(x.shape)) if state is None else state
    payload, _ = c.encode(x, start, fll.rng.stream(20, key))
    return fll.decode(payload if key else fll.unpack(fll.pack(payload)))


def encode(compressor: Compressor, x: Tensor, key: int = 0) -> Payload:
    """Return the payload of a first message, with the random stream ``key``."""
    return compressor.encode(x, {}, fll.rng.stream(key))[0]


def count_unpacked_bytes(payload: Payload) -> int:
    """Return a payload's size with symbols coded one by one, as the theory assumes.

    `pack` accepts a message that is up to 2% larger, if it decodes faster.
    """
    with patch("fl_lowrank.wire.payloads.encode_packed_symbols", return_value=None):
        return len(fll.pack(payload))


def error(x: Tensor, y: Tensor) -> float:
    """Return ``|y - x|^2 / |x|^2``, in float64 and without overflow."""
    peak = float(x.abs().max())
    a, b = x.to(torch.float64) / peak, y.to(torch.float64) / peak
    return float((a - b).square().sum() / a.square().sum())


def moments(compressor: Compressor | str, x: Tensor, draws: int) -> tuple[float, float]:
    """Return the mean of ``|C(x) - x|^2 / |x|^2``, and its standard error."""
    errors = torch.tensor(
        [error(x, send(compressor, x, i)) for i in range(draws)], dtype=torch.float64
    )
    return float(errors.mean()), float(errors.std()) / draws**0.5


def signs(count: int, key: int = 0) -> Tensor:
    """Return a vector of random signs."""
    return fll.rng.stream(21, key).normal(count).sign()


def omega(compressor: Compressor, d: int) -> float:
    """Return the declared relative variance."""
    guarantee = compressor.guarantee((d,))
    assert isinstance(guarantee, Unbiased)
    return guarantee.omega


def count_values(payload: Payload) -> int:
    """Return the number of floating-point values in a payload."""
    return sum(payload.tensor(name).numel() for name in payload.kind.inner)
