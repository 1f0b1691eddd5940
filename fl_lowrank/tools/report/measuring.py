"""Measurement of one compressor on one tensor: serialized size, error and time."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from ...compressors import decoders
from ...errors import CompressionError
from ...parsing.rules import parse
from ...research.bounds import efficiency
from ...rng import stream
from ...types import Compressor, Guarantee
from ...wire import payloads

_TIME_LIMIT = 1.0  # seconds
_FRAMING = 100  # approximate bytes of a message besides its values


@dataclass(frozen=True)
class Row:
    """Measurements of a compressor on a tensor.

    Attributes
    ----------
    text : str
        Spec string of the compressor.
    guarantee : Guarantee or None
        Its guarantee for this shape; None if it cannot be used on it.
    numel : int
        Number of entries of the tensor.
    size_bytes : int or None
        Size of the message; None if the compressor rejected the tensor.
    nmse : float
        Normalized squared error, ``|C(x) - x|^2 / |x|^2``.
    encode_ms, decode_ms : float
        Milliseconds to encode the tensor to bytes, and to decode it.
    refusal : str
        Why the compressor rejected the tensor, or empty.
    """

    text: str
    guarantee: Guarantee | None
    numel: int
    size_bytes: int | None = None
    nmse: float = math.nan
    encode_ms: float = math.nan
    decode_ms: float = math.nan
    refusal: str = ""

    @property
    def bits_per_entry(self) -> float:
        """Size of the message in bits, divided by the number of entries."""
        if self.size_bytes is None or not self.numel:
            return math.nan
        return 8.0 * self.size_bytes / self.numel

    @property
    def efficiency(self) -> float:
        """Size relative to the Gaussian rate-distortion bound at the same error.

        NaN if the error is 0, or at least 1.
        """
        if self.size_bytes is None or not 0.0 < self.nmse < 1.0:
            return math.nan
        return efficiency(8.0 * self.size_bytes, self.numel, self.nmse)


def measure(
    method: str | Compressor, x: Tensor, repeats: int = 1, seed: int = 0
) -> Row:
    """Encode a tensor to bytes and decode it, measuring size, error and time.

    Parameters
    ----------
    method : str or Compressor
        A compressor or a spec string; an invalid one raises `SpecError` or
        `SettingError`.
    x : Tensor
        Tensor of a floating-point dtype.
    repeats : int
        Report the fastest of this many runs. No run starts after the first second.
    seed : int
        Random seed.

    Returns
    -------
    Row
        The measurements. If the compressor rejects the tensor, the row has the reason.
    """
    compressor = parse(method) if isinstance(method, str) else method
    shape, rng = tuple(x.shape), stream(seed, "report")
    text = method if isinstance(method, str) else str(method)
    try:
        guarantee = compressor.guarantee(shape)
        state = compressor.init(shape)
        encode_ms, data = best_of(
            lambda: payloads.pack(compressor.encode(x, state, rng)[0]), repeats
        )
        decode_ms, y = best_of(lambda: decoders.decode(decoders.unpack(data)), repeats)
    except CompressionError as error:
        return Row(text, None, x.numel(), refusal=str(error))
    return Row(text, guarantee, x.numel(), len(data), nmse(x, y), encode_ms, decode_ms)


def expected(text: str, x: Tensor) -> Row:
    """Return a placeholder row with a generous size, to set column widths."""
    try:
        guarantee = parse(text).guarantee(tuple(x.shape))
    except CompressionError as error:
        return Row(text, None, x.numel(), refusal=str(error))
    return Row(text, guarantee, x.numel(), x.nbytes + _FRAMING)


def nmse(x: Tensor, y: Tensor) -> float:
    """Return ``|y - x|^2 / |x|^2``, computed in float64; 0 for equal tensors."""
    x, y = x.detach().cpu(), y.cpu()
    if torch.equal(x, y):
        return 0.0
    peak = float(x.abs().max())
    unit = peak if peak > 0.0 else 1.0
    wide = x.to(torch.float64) / unit
    off = float((y.to(torch.float64) / unit - wide).square().sum())
    return off / float(wide.square().sum()) if peak > 0.0 else off


def best_of[T](action: Callable[[], T], repeats: int) -> tuple[float, T]:
    """Return the fastest of several runs in milliseconds, and the last result."""
    times = []
    for _ in range(max(repeats, 1)):
        start = time.perf_counter()
        result = action()
        times.append(time.perf_counter() - start)
        if sum(times) > _TIME_LIMIT:
            break
    return 1e3 * min(times), result
