"""Inspect how ``budget(bytes=...)`` allocates its bytes to the tensors of an update.

>>> import torch
>>> update = {"a": torch.linspace(-1, 1, 600).reshape(20, 30), "b": torch.ones(7)}
>>> found = settings(update, 300)
>>> sum(part.num_bytes for part in found) <= 300
True
"""

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from ..compressors import Budget, decoders
from ..model.codec import ModelCodec
from ..rng import Rng
from ..runtime.default_device import cpu_by_default
from ..runtime.mps import with_cpu_fallback
from ..types import Compressor
from ..wire import payloads as wire


@dataclass(frozen=True)
class Allotment:
    """The share of a byte budget that one group of tensors receives.

    Attributes
    ----------
    names : tuple[str, ...]
        Names of the tensors that are encoded together.
    compressor : Compressor
        Their compressor; several tensors are concatenated into one vector.
    num_bytes : float
        Size of their part of the message, excluding the message's framing.
    error : float
        Absolute squared error of the compressed tensors.
    """

    names: tuple[str, ...]
    compressor: Compressor
    num_bytes: float
    error: float


@cpu_by_default()
@with_cpu_fallback
def settings(
    update: Mapping[str, Tensor],
    num_bytes: int,
    method: str = "dither",
    rng: Rng | None = None,
) -> list[Allotment]:
    """Compress an update to at most ``num_bytes`` bytes, and measure each part.

    Parameters
    ----------
    update : Mapping[str, Tensor]
        The tensors of the update; those that are not floating-point are sent
        losslessly.
    num_bytes : int
        Maximum size of the whole message.
    method : str
        See `Budget`.
    rng : Rng, optional
        Random stream, for stochastic methods.

    Returns
    -------
    list of Allotment
        The compressor chosen for each part, with its measured size and error.

    Raises
    ------
    InputError
        If the budget is too small for a single entry, or a tensor is not finite.
    """
    codec = ModelCodec(Budget(bytes=num_bytes, method=method))
    found = []
    for group, payload in codec.encode(update, {}, rng or Rng(0)).parts:
        parts = [update[name].reshape(-1) for name in group.names]
        x = torch.cat(parts).to(torch.float64)
        off = decoders.decode(payload).reshape(-1).to(x) - x
        size = len(wire.pack_body(payload))
        error = float(off.square().sum())
        found.append(Allotment(group.names, group.compressor, size, error))
    return found
